"""Splits a suite's database and session combinations between `make test` and `make test-all`."""

from collections.abc import Sequence

import pytest


def combinations(every: Sequence[str], *, short: Sequence[str]) -> list:
    """Return fixture parameters. Those not in `short`, which covers each database and session type, are slow."""
    return [name if name in short else pytest.param(name, marks=pytest.mark.slow) for name in every]
