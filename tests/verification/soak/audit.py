"""Compares the sagas' outcomes with the handlers' own counts, the accounts and the logs."""

import re
from collections import Counter
from typing import NamedTuple

from tests.verification.soak.accounts import Transfer

EXPECTED = {
    "good": ("Committed", {"hold", "pay"}),
    "declined": ("Compensated", {"hold", "release"}),
    "unknown": ("DeadLetter", {"hold"}),
}
"""The outcome for each card, and the handlers that succeed."""


def audit(outcomes: dict[str, tuple[str, str]], runs: str, log: str) -> tuple[Counter[str], list[str]]:
    """Return the figures, and a line for each saga that did not end as its card demands."""
    counts = Counter(runs.splitlines())
    warnings = [line for line in log.splitlines() if re.search(r"(^WARNING:|\[warning *\]).*dead letter", line)]
    announced = set(re.findall(r"sale-\d+", "\n".join(warnings)))
    figures = Counter(sagas=len(outcomes), repeated=counts.total() - len(counts))
    wrong = []
    for name, (card, outcome) in outcomes.items():
        ran = {step for step in ("hold", "pay", "release") if counts[f"{name} {step}"]}
        figures["needless_rollbacks"] += card == "good" and (outcome == "Compensated" or "release" in ran)
        figures["unannounced"] += outcome == "DeadLetter" and name not in announced
        if (outcome, ran) != EXPECTED[card]:
            wrong.append(f"{name} with a {card} card ran {sorted(ran)} and ended as {outcome}")
    return figures, wrong


class Mail(NamedTuple):
    """A backlog saga's row in the ledger."""

    state: str
    parked: bool
    write_count: int


def sent_mails(runs: str) -> Counter[str]:
    """Return how often the handler received each mail."""
    return Counter(line.removesuffix(" mail") for line in runs.splitlines() if line.endswith(" mail"))


def idle_writes(before: dict[str, Mail], after: dict[str, Mail], sent: Counter[str]) -> int:
    """Return the writes between two readings of the ledger, for the mails that are still unsent."""
    return sum(after[name].write_count - mail.write_count for name, mail in before.items() if not sent[name])


def audit_backlog(
    names: list[str], mails: dict[str, Mail], sent: Counter[str], sent_before_restart: Counter[str]
) -> tuple[int, list[str]]:
    """Return the number of parked mails that no handler received, and a line for each wrong result.

    `mails` is the ledger after a clean stop, so no call is in flight. Only the kill can have lost a reply.
    """
    doubted = 0
    wrong = []
    for name in names:
        mail = mails.get(name, Mail("missing", parked=False, write_count=0))
        if mail.parked:
            doubted += not sent[name]
            is_right = mail.state == "RUNNING" and sent[name] == sent_before_restart[name]
        else:
            is_right = mail.state == ("COMMITTED" if sent[name] else "RUNNING")
        if not is_right or sent[name] > 1:
            wrong.append(f"{name} is {'parked' if mail.parked else mail.state} with sent={sent[name]}")
    return doubted, wrong


def audit_transfers(
    transfers: dict[str, Transfer], outcomes: dict[str, str], balances: dict[int, int]
) -> tuple[Counter[str], list[str]]:
    """Return the figures, and a line for each wrong outcome or balance. The accounts started at zero."""
    figures = Counter(sagas=len(outcomes))
    expected: Counter[int] = Counter()
    wrong = []
    for name, transfer in transfers.items():
        outcome = outcomes.get(name, "Unfinished")
        if outcome == "Committed":
            expected[transfer.source] -= transfer.amount
            expected[transfer.target] += transfer.amount
        if transfer.valid and outcome in {"Compensated", "CompensationFailed"}:
            figures["needless_rollbacks"] += 1
        right_outcome = "Committed" if transfer.valid else "Compensated"
        if outcome != right_outcome:
            wrong.append(f"{name} is {outcome} instead of {right_outcome}")
    for account, balance in balances.items():
        if balance != expected[account]:
            figures["wrong_balances"] += 1
            wrong.append(f"account {account} has {balance} instead of {expected[account]}")
    return figures, wrong
