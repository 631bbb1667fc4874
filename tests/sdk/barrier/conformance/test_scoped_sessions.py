"""A scoped session gives a step's helpers the barrier's session, and keeps none that the barrier created."""

import asyncio
import threading
from datetime import timedelta

import grpc
import pytest
from sqlalchemy.ext.asyncio import async_scoped_session
from sqlalchemy.orm import scoped_session, sessionmaker

from amends import Rejected, barrier, current_step
from tests.support.barrier.declared_step import declared_step, sell_ticket
from tests.support.barrier.participant import Step

pytestmark = [pytest.mark.conformance, pytest.mark.sqlalchemy]

OK = grpc.StatusCode.OK


def scoped_like(database):
    if database.plain:
        return scoped_session(database.sessions, threading.current_thread)
    return async_scoped_session(database.sessions, asyncio.current_task)


async def test_calls_leave_no_session_in_the_registry(database):
    scoped = scoped_like(database)

    def body(session):
        of_scope = scoped()
        assert session is (of_scope if database.plain else of_scope.sync_session)
        sell_ticket(session)
        if current_step().saga_id == "rejected":
            raise Rejected("sold out")
        if current_step().saga_id == "failed":
            raise LookupError

    async with declared_step(database, body, scoped) as call:
        for direction in ("action", "action", "lookup", "compensation"):
            assert (await call(direction)).code is OK
        assert (await call(step=Step(saga_id="rejected"))).sealed
        assert (await call(step=Step(saga_id="failed"))).code is grpc.StatusCode.UNKNOWN

    purged = barrier.purge(scoped, older_than=timedelta(days=1))
    assert (purged if database.plain else await purged) == 0
    assert database.effects() == ["ticket", "ticket"]
    assert scoped.registry.registry == {}


async def test_effect_leaves_no_session_in_the_registry(database):
    scoped = scoped_like(database)
    async with declared_step(database, sell_ticket, scoped, effect=True) as call:
        assert (await call()).code is OK
    assert database.effects() == ["ticket"]
    assert scoped.registry.registry == {}


async def test_session_that_the_application_created_stays(database):
    kind = scoped_session if isinstance(database.sessions, sessionmaker) else async_scoped_session
    scoped = kind(database.sessions, lambda: "one scope")
    own = scoped()
    async with declared_step(database, sell_ticket, scoped) as call:
        assert (await call()).code is OK
    assert scoped() is own
