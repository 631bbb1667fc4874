"""Says which tier a test is in, and which tiers of a module a run has selected."""

from functools import cache
from pathlib import Path

from tests.support.processes import CHECKOUT
from tools.ci.durations import TIERS


def tier_of(item):
    """Every test is in exactly one tier."""
    return tier_with({mark.name for mark in item.iter_markers()})


def tier_with(marks):
    return next((name for name in ("exhaustive", "slow") if name in marks), "fast")


def selected_tiers(config, module):
    """Apply `--modules-from` or `--tier`. An expression or a path selects from all tiers, whatever `--tier` says."""
    if file := config.getoption("modules_from"):
        return _listed_tiers(file).get(module, set())

    is_selected = any(config.getoption(name, None) for name in ("markexpr", "keyword", "lf", "file_or_dir"))
    tier = config.getoption("tier")
    return {tier} if tier and not is_selected else set(TIERS)


@cache
def _listed_tiers(file):
    listed = {}
    for line in Path(file).read_text("utf-8").splitlines():
        module, tier = line.split()
        listed.setdefault(CHECKOUT / module, set()).add(tier)
    return listed
