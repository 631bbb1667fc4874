"""A `scoped_session` gives one session to all calls on a thread."""

from __future__ import annotations

import grpc
import pytest
from sqlalchemy.orm import sessionmaker

from amends import Rejected
from tests.support.barrier.stage import Step, rig_at, staged, write_effect

pytestmark = pytest.mark.conformance


def decline(session):
    write_effect(session)
    raise Rejected("declined")


async def test_session_of_a_rejected_call_can_commit_again(sqlite_url, monkeypatch):
    async with rig_at(sqlite_url, plain=True) as rig, staged(rig) as stage:
        session = rig.sessions()
        monkeypatch.setattr(sessionmaker, "__call__", lambda _: session)
        stage.handlers.do = decline
        assert (await stage.do(Step(saga_id="s-1"))).sealed
        stage.handlers.do = write_effect
        assert (await stage.do(Step(saga_id="s-2"))).code is grpc.StatusCode.OK
        assert rig.effects() == ["s-2"]
