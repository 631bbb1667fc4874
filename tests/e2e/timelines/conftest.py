"""Fixtures of the timeline tests."""

from __future__ import annotations

from tests.support.scenarios.logs import no_traceback
from tests.support.timelines.databases import ledger_url

__all__ = ["ledger_url", "no_traceback"]
