"""A saga with a short timeout whose third step hangs, and whose compensations are slow and take three tries."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from amends.v1 import saga_pb2
from tests.support.timelines.databases import sqlite_ledger
from tests.support.timelines.network import Fate
from tests.support.timelines.sagas import GUARDED, LONG, Timeline, timeline
from tests.support.timelines.system import proxied_system

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

TIMEOUT_S, UNDO_TIMEOUT_S = 2.0, 0.5
SLACK_S = 5.0


def definition() -> Timeline:
    """Three steps that could take a minute each, in a saga that may take two seconds."""
    saga = timeline("f12", timeout=timedelta(seconds=TIMEOUT_S))
    for name in ("a", "b", "c"):
        step = saga.step(name, GUARDED.do(name=name), timeout=timedelta(minutes=1), retry=LONG)
        undo_timeout = timedelta(seconds=UNDO_TIMEOUT_S)
        step.compensated_by(GUARDED.undo(name=name), by_key=True, timeout=undo_timeout, retry=LONG)
    return saga


async def test_saga_timeout_stops_actions_but_not_compensations(tmp_path: Path) -> None:
    """S4, L1: each compensation attempt has its own full deadline."""
    async with proxied_system(sqlite_ledger(tmp_path), tmp_path) as system:
        system.network.does("c/action", Fate.HELD)
        for name in ("a", "b", "c"):
            system.network.does(f"{name}/compensation", Fate.HELD, Fate.HELD, Fate.PASS)
        await system.start(definition())
        saga = await system.wait_at_rest()
        assert (saga.state, saga.failure.reason, saga.unproven) == (
            saga_pb2.Saga.STATE_COMPENSATED,
            "TIMED_OUT",
            False,
        )
        (hung,) = system.journal.begun("c")
        assert hung.deadline_left_s is not None
        assert hung.deadline_left_s <= TIMEOUT_S
        (ended,) = (e for e in system.journal.read() if (e.event, e.step, e.direction) == ("end", "c", "action"))
        assert ended.time_s - hung.time_s < TIMEOUT_S + SLACK_S
        for name in ("a", "b", "c"):
            tries = system.journal.begun(name, "compensation")
            assert [each.attempt for each in tries] == [1, 2, 3]
            assert all((each.deadline_left_s or 0) > UNDO_TIMEOUT_S / 2 for each in tries)
        assert [system.participant.effects(name) for name in ("a", "b", "c")] == [0, 0, 0]
