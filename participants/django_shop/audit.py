"""Compares each saga's outcome with the shop's database and the payment API's charges."""

import sqlite3
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from django_shop.payment_api import Charge

COPIES = 10
CENTS = 1_200


@dataclass(frozen=True)
class ShopData:
    """The status of each order, and the copies in stock."""

    statuses: Mapping[str, str]
    copies: int


def read_shop(database: Path) -> ShopData:
    """Read the shop's tables without Django or amends."""
    with closing(sqlite3.connect(database)) as connection:
        (copies,) = connection.execute("SELECT copies FROM django_shop_book").fetchone()
        return ShopData(dict(connection.execute("SELECT name, status FROM django_shop_order")), copies)


def audit(states: Mapping[str, str], shop: ShopData, charges: Collection[Charge]) -> tuple[list[str], int]:
    """Return a line for each order and for the stock, and the number of lines that are inconsistent."""
    findings: list[tuple[str, bool]] = []
    for order in dict.fromkeys([*states, *shop.statuses, *(charge.order for charge in charges)]):
        own = [charge for charge in charges if charge.order == order]
        paid = sum(charge.cents for charge in own if not charge.refunded)
        state, status = states.get(order, "no saga"), shop.statuses.get(order, "no order")
        is_right = (state, status, paid) in {("COMMITTED", "confirmed", CENTS), ("COMPENSATED", "cancelled", 0)}
        findings.append(
            (f"{order:<11} {state:<12} {status:<10} charges={len(own)} paid={paid}", is_right and len(own) < 2)
        )
    sold = list(states.values()).count("COMMITTED")
    findings.append((f"stock: {shop.copies} of {COPIES} copies, {sold} sold", shop.copies + sold == COPIES))
    lines = [text if is_right else f"{text}  INCONSISTENT" for text, is_right in findings]
    return lines, sum(not is_right for _, is_right in findings)
