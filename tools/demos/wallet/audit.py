"""Plans the demo's transfers and payouts, and compares the wallet's tables with their outcomes."""

import random
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from wallet.accounts import Entry
from wallet.app import OPENING_CENTS
from wallet.fake_provider import CLOSED_IBAN, DECLINED_CARD, Order

ACCOUNTS = [f"a{number}" for number in range(10)]
PAYOUT_ACCOUNT = "seller"
"""It takes part in no transfer."""
PAYOUT_CENTS = 700
PAYOUTS = {"valid": "committed", CLOSED_IBAN: "BANK_RETURNED"}
"""The outcome of each instant payout, by its IBAN."""


@dataclass
class Transfer:
    source: str
    target: str
    cents: int
    card: str


def plan(count: int, seed: int) -> tuple[list[Transfer], list[str]]:
    """Return transfers, and the outcomes that they have if they run one after another.

    Of every six, two roll back: one has a declined card, and in the other its recipient tries to spend that money.
    """
    choices = random.Random(seed)
    balances = dict.fromkeys(ACCOUNTS, OPENING_CENTS)
    transfers: list[Transfer] = []
    outcomes: list[str] = []

    def other_than(account: str) -> str:
        return choices.choice([other for other in ACCOUNTS if other != account])

    while len(transfers) < count:
        source = choices.choice(ACCOUNTS)
        declined = Transfer(source, other_than(source), balances[source] // 2, DECLINED_CARD)
        others = ["NO_FUNDS", "committed", "committed", "committed", "committed"]
        if transfers:  # The first recipient spends at once.
            choices.shuffle(others)
        transfers.append(declined)
        outcomes.append("CARD_DECLINED")
        for outcome in others:
            if outcome == "NO_FUNDS":
                source = declined.target
                transfer = Transfer(source, other_than(source), balances[source] + declined.cents // 2, "valid")
            else:
                source = choices.choice(ACCOUNTS)
                transfer = Transfer(source, other_than(source), choices.randint(1, balances[source] // 10), "valid")
                balances[transfer.source] -= transfer.cents
                balances[transfer.target] += transfer.cents
            transfers.append(transfer)
            outcomes.append(outcome)
    return transfers[:count], outcomes[:count]


def wrong_accounts(
    committed: Iterable[Transfer], balances: Mapping[str, int], entries: Iterable[Entry]
) -> Collection[str]:
    """Return the accounts that were ever overdrawn, or whose balance is not the sum of the committed transfers."""
    expected = dict.fromkeys(ACCOUNTS, OPENING_CENTS)
    for transfer in committed:
        expected[transfer.source] -= transfer.cents
        expected[transfer.target] += transfer.cents
    overdrawn = {entry.account for entry in entries if entry.balance < 0}
    return overdrawn | {account for account in ACCOUNTS if balances[account] != expected[account]}


def are_payouts_right(outcomes: Sequence[str], balance: int, orders: Iterable[Order]) -> bool:
    """Whether the returned payout has rolled back, and the account has lost exactly what the bank has paid."""
    paid_cents = sum(order.cents for order in orders if order.status == "paid")
    return list(outcomes) == list(PAYOUTS.values()) and OPENING_CENTS - balance == paid_cents == PAYOUT_CENTS


def out_of_order(entries: Sequence[Entry]) -> Collection[int]:
    """Return the transfers that changed an account after a later one had. That includes every overlap."""
    latest = dict.fromkeys(ACCOUNTS, 0)
    overtaken: set[int] = set()
    for entry in (entry for entry in entries if entry.account != PAYOUT_ACCOUNT):
        number = int(entry.saga_id.rpartition("-")[2])
        if number < latest[entry.account]:
            overtaken.add(number)
        latest[entry.account] = max(latest[entry.account], number)
    return overtaken
