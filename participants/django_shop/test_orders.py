"""Tests the views with the real steps and coordinator. Run `pytest participants/django_shop`."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from django.core.management import call_command
from django.test import Client, override_settings

from amends.django.models import RelayLease
from amends.testing import Rehearsal, run
from django_shop import checkout, services, vendor
from django_shop.checkout import provider, sagas
from django_shop.models import Book, Order
from django_shop.payment_api import DECLINED_CARD, LOST_REPLY_CARD, PaymentApi, payment_api


@pytest.fixture
def api(transactional_db: None, tmp_path: Path) -> Iterator[PaymentApi]:
    call_command("loaddata", "books")
    sagas.cache_clear()
    with override_settings(LEDGER_URL=f"sqlite:///{tmp_path}/sagas.db"), payment_api() as api, sagas():
        provider.http.base_url = api.url
        yield api


@pytest.fixture
def dead_relay(api: PaymentApi) -> None:
    """A worker has crashed with the outbox's lease, so no relay delivers a start by itself."""
    RelayLease.objects.create(name="relay", holder="dead", expire_s=time.time() + 3_600)


def place(title: str, *, card: str = "visa", until: str = "paid") -> UUID:
    """Order a book, and wait until the order has a status."""
    order = uuid4()
    response = Client().post("/orders", {"order_id": order, "title": title, "card": card})
    assert response.status_code == 202

    deadline = time.monotonic() + 60
    while (status := Order.objects.get(pk=order).status) != until:
        assert time.monotonic() < deadline, f"the order is still {status}"
        time.sleep(0.05)
    return order


def swap(order: UUID, title: str, request_id: UUID | None = None) -> object:
    return Client().post(f"/orders/{order}/swap", {"request_id": request_id or uuid4(), "title": title}).json()


def cancel(order: UUID) -> object:
    return Client().post(f"/orders/{order}/cancel").json()


def saga_status(order: UUID) -> Any:
    return Client().get(f"/orders/{order}/status").json()


def stock() -> dict[str, int]:
    return {book.title: book.copies for book in Book.objects.exclude(copies=0)}


def test_a_cancellation_after_a_swap_refunds_everything(api: PaymentApi) -> None:
    order = place("Middlemarch")

    assert swap(order, "Emma") == {"cents": 900}
    assert api.paid() == [900]

    assert cancel(order) == {"status": "cancelled"}
    assert api.paid() == []
    assert stock() == {"Emma": 10, "Middlemarch": 10}


@pytest.mark.usefixtures("dead_relay")
def test_a_cancellation_straight_after_the_order_is_accepted(api: PaymentApi) -> None:
    order = place("Middlemarch", until="placed")

    assert cancel(order) == {"status": "cancelled"}
    assert api.paid() == []
    assert stock() == {"Emma": 10, "Middlemarch": 10}


@pytest.mark.usefixtures("dead_relay")
def test_a_swap_straight_after_the_order_is_accepted(api: PaymentApi) -> None:
    order = place("Middlemarch", until="placed")

    assert swap(order, "Emma") == {"cents": 900}
    assert api.paid() == [900]


@pytest.mark.usefixtures("dead_relay")
def test_the_status_follows_an_order_from_its_commit_to_its_cancellation() -> None:
    order = place("Middlemarch", until="placed")
    assert saga_status(order)["state"] == "running"

    swap(order, "Emma")  # The reply shows that the cooling-off period has begun.
    time_left = datetime.fromisoformat(saga_status(order)["cancel_until"]) - datetime.now(UTC)
    assert timedelta(minutes=25) < time_left < timedelta(minutes=31)

    cancel(order)
    assert saga_status(order) == {"state": "compensated", "cancel_until": None}


@pytest.mark.usefixtures("api")
def test_an_unknown_order_has_no_status(client: Client) -> None:
    assert client.get(f"/orders/{uuid4()}/status").status_code == 404


def test_a_failed_swap_keeps_the_book(api: PaymentApi, client: Client) -> None:
    order = place("Middlemarch")

    assert swap(order, "Ulysses") == {"error": "SOLD_OUT"}
    assert swap(order, "Middlemarch") == {"error": "ALREADY_ORDERED"}

    api.declined_cards.add("visa")
    assert swap(order, "Emma") == {"error": "CARD_DECLINED"}

    assert client.get(f"/orders/{order}").json() == {"status": "paid", "books": ["Middlemarch"]}
    assert api.paid() == [1200]
    assert stock() == {"Emma": 10, "Middlemarch": 9}


def test_lost_replies_and_repeated_requests_count_once(api: PaymentApi, client: Client) -> None:
    order = place("Middlemarch", card=LOST_REPLY_CARD)
    again = client.post("/orders", {"order_id": order, "title": "Middlemarch", "card": LOST_REPLY_CARD})
    assert again.json() == {"status": "paid"}

    first = uuid4()
    assert swap(order, "Emma", first) == {"cents": 900}
    assert swap(order, "Middlemarch") == {"cents": 1200}
    assert swap(order, "Emma", first) == {"cents": 900}
    assert api.paid() == [1200]
    assert stock() == {"Emma": 10, "Middlemarch": 9}

    assert cancel(order) == {"status": "cancelled"}
    assert cancel(order) == {"status": "cancelled"}

    assert swap(order, "Emma", first) == {"cents": 900}
    assert swap(order, "Emma") == {"error": "TOO_LATE"}
    assert [charge.refunded for charge in api.charges.values()] == [True] * 3


def test_a_swap_outlasts_its_request_in_an_outage(api: PaymentApi) -> None:
    order = place("Middlemarch")
    request_id = uuid4()

    with (
        patch.object(provider, "charge", side_effect=vendor.Unreachable),
        patch("django_shop.views.WAIT", timedelta(seconds=0.5)),
    ):
        assert swap(order, "Emma", request_id) == {"error": "TRY_AGAIN"}

    assert swap(order, "Emma", request_id) == {"cents": 900}
    assert api.paid() == [900]


def test_a_cancellation_interrupts_a_swap(api: PaymentApi) -> None:
    order = place("Middlemarch")
    request_id = uuid4()

    with patch.object(provider, "charge", side_effect=vendor.Unreachable):
        with patch("django_shop.views.WAIT", timedelta(seconds=0.5)):
            assert swap(order, "Emma", request_id) == {"error": "TRY_AGAIN"}
        assert cancel(order) == {"status": "cancelled"}

    assert swap(order, "Emma", request_id) == {"error": "TOO_LATE"}
    assert api.paid() == []
    assert stock() == {"Emma": 10, "Middlemarch": 10}


def test_nothing_changes_after_the_cooling_off_period(api: PaymentApi) -> None:
    with override_settings(COOLING_OFF=timedelta(0)):
        order = place("Middlemarch", until="confirmed")

    assert swap(order, "Emma") == {"error": "TOO_LATE"}
    assert cancel(order) == {"error": "TOO_LATE"}
    assert api.paid() == [1200]


def test_a_sold_out_book_or_a_declined_card_cancels_the_order(api: PaymentApi) -> None:
    place("Ulysses", until="cancelled")
    place("Emma", card=DECLINED_CARD, until="cancelled")

    assert api.charges == {}
    assert stock() == {"Emma": 10, "Middlemarch": 10}


def test_a_rehearsal_finds_no_likely_mistake(api: PaymentApi) -> None:
    order = Order.objects.create(pk=uuid4())

    async def rehearse() -> list[str]:
        async with Rehearsal({"bookshop": [checkout.shop, checkout.payments]}) as rehearsal:
            handle = await rehearsal.client.start(checkout.checkout(order.pk, "Middlemarch", "visa"))
            await handle.ask(checkout.swap, "Emma", event_id="swap-1")
            await handle.result()
        return rehearsal.warnings

    warnings = run(rehearse)

    assert not warnings
    assert api.paid() == [900]


@pytest.mark.django_db
def test_a_delayed_step_does_not_revive_a_cancelled_order() -> None:
    order = Order.objects.create(pk=uuid4(), status="cancelled")
    services.set_status(order.pk, "paid")

    assert Order.objects.get().status == "cancelled"


@pytest.mark.django_db
def test_an_invalid_order_is_not_saved(client: Client) -> None:
    response = client.post("/orders", {"order_id": uuid4(), "title": "Emma"})

    assert response.json() == {"error": {"card": ["This field is required."]}}
    assert not Order.objects.exists()
