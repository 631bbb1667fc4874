"""Compares the provider's records with what the customers saw. It reads neither the tables nor the ledger."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from billing.fake_provider import FakeProvider


@dataclass
class Expectation:
    month_count: int = 0
    """The subscription must have paid for at least this many months."""
    cancelled_s: float = inf
    """When the application acknowledged the cancellation, by the provider's clock."""


def count_errors(provider: FakeProvider, expectations: Mapping[str, Expectation]) -> dict[str, int]:
    repeated_count = missed_count = 0
    for subscription_id, expectation in expectations.items():
        months: list[int] = []
        for charge in provider.paid:
            if charge.subscription_id == subscription_id:
                months += range(charge.month, charge.month + charge.month_count)
        repeated_count += count_repeats(months)
        missed_count += len(set(range(max([expectation.month_count, *months]))) - set(months))

    return {
        "charged_twice": repeated_count,
        "charged_after_cancel": sum(
            attempt.arrival_s > expectations[attempt.subscription_id].cancelled_s for attempt in provider.attempts
        ),
        "missed": missed_count,
        "payouts_repeated": count_repeats([transfer.payout_id for transfer in provider.transfers]),
    }


def count_repeats(values: Sequence[object]) -> int:
    return len(values) - len(set(values))


def report(provider: FakeProvider, expectations: Mapping[str, Expectation], problems: Sequence[str] = ()) -> int:
    """Print the result, and return the exit status."""
    if provider.balance_cents != 0:
        problems = [*problems, f"the charges minus the payouts are {provider.balance_cents} cents"]
    for problem in problems:
        print(f"wrong: {problem}")

    errors = count_errors(provider, expectations)
    renewal_count = sum(charge.month > 0 for charge in provider.paid)
    print(f"billing: renewals={renewal_count}", *(f"{name}={count}" for name, count in errors.items()))
    return int(bool(problems) or any(errors.values()))
