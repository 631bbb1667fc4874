"""Runs `make stack-demo`, and checks the Django guide, which quotes its application."""

import pytest

from django_shop.audit import CENTS, ShopData, audit, read_shop
from django_shop.demo import Application
from django_shop.payment_api import Charge, payment_api
from tests.support.docs.pages import CHECKOUT, DOCS, blocks

GUIDE = DOCS / "guides" / "django.md"


@pytest.mark.exhaustive
@pytest.mark.crash
def test_stack_demo_ends_consistent_without_inference(terminal, no_inference):
    assert terminal.run("python -m django_shop.demo").endswith(blocks(GUIDE, "text")[0])
    no_inference.check("-m django_shop.demo", "-m django_shop")


@pytest.mark.slow
def test_order_is_cancelled_if_its_first_step_is_rejected(tmp_path):
    with payment_api() as api, Application(tmp_path, api) as shop:
        shop.place("sold-out", "the shop has no such book", title="Emma")
        shop.wait_for_end("sold-out")
    assert read_shop(tmp_path / "shop.db").statuses == {"sold-out": "cancelled"}


@pytest.mark.parametrize(
    ("status", "copies", "more_charges", "inconsistent"),
    [
        ("cancelled", 9, [Charge("undone", CENTS, refunded=True)], 0),
        ("cancelled", 9, [Charge("undone", CENTS)], 1),
        ("cancelled", 9, [Charge("sold", CENTS)], 1),
        ("cancelled", 9, [Charge("unknown", CENTS)], 1),
        ("reserved", 8, [], 2),
    ],
)
def test_audit_compares_both_sides(status, copies, more_charges, inconsistent):
    states, shop = (
        {"sold": "COMMITTED", "undone": "COMPENSATED"},
        ShopData({"sold": "confirmed", "undone": status}, copies),
    )
    assert audit(states, shop, [Charge("sold", CENTS), *more_charges])[1] == inconsistent


def test_guide_quotes_the_application():
    code = "".join(path.read_text("utf-8") for path in (CHECKOUT / "participants" / "django_shop").glob("*.py"))
    assert [quoted for quoted in blocks(GUIDE, "python") if quoted not in code] == []
