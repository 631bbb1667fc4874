"""Reads and writes `.ci/durations.tsv`, which has the processor time of each tier of each test module."""

import csv
import re
from dataclasses import dataclass
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
FILE = CHECKOUT / ".ci" / "durations.tsv"
TIERS = ("fast", "slow", "exhaustive")
TEST_FUNCTION = re.compile(r"^ *(?:async )?def test_", re.MULTILINE)


@dataclass(frozen=True)
class Duration:
    """What a module cost when it was last measured."""

    function_count: int
    cpu_s: dict[str, float]
    """The processor time of each tier, including that of the processes that its tests start."""


def read() -> dict[str, Duration]:
    """Return the duration of each recorded module, by its path."""
    rows = csv.DictReader(FILE.read_text("utf-8").splitlines(), delimiter="\t")
    return {row["module"]: Duration(int(row["functions"]), {tier: float(row[tier]) for tier in TIERS}) for row in rows}


def record(measured: dict[tuple[str, str], float]) -> None:
    """Store the processor time of these modules and tiers, and drop the modules that no longer exist."""
    durations = read()
    for (module, tier), cpu_s in measured.items():
        before = durations[module].cpu_s if module in durations else dict.fromkeys(TIERS, 0.0)
        durations[module] = Duration(count_functions(module), before | {tier: cpu_s})

    rows = [["module", "functions", *TIERS]]
    for module, duration in sorted(durations.items()):
        if (CHECKOUT / module).exists():
            rows.append([module, str(duration.function_count), *(f"{duration.cpu_s[tier]:.1f}" for tier in TIERS)])
    FILE.write_text("".join("\t".join(row) + "\n" for row in rows), "utf-8")


def count_functions(module: str) -> int:
    """Return the number of test functions in a module, but at least one."""
    return len(TEST_FUNCTION.findall((CHECKOUT / module).read_text("utf-8"))) or 1
