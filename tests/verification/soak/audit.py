"""Compares the clients' outcomes with the handlers' own counts and the logs."""

import re
from collections import Counter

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
    figures, wrong = Counter(sagas=len(outcomes), repeated=counts.total() - len(counts)), []
    for name, (card, outcome) in outcomes.items():
        ran = {step for step in ("hold", "pay", "release") if counts[f"{name} {step}"]}
        figures["needless_rollbacks"] += card == "good" and (outcome == "Compensated" or "release" in ran)
        figures["unannounced"] += outcome == "DeadLetter" and name not in announced
        if (outcome, ran) != EXPECTED[card]:
            wrong.append(f"{name} with a {card} card ran {sorted(ran)} and ended as {outcome}")
    return figures, wrong
