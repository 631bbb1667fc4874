"""No handler mistake commits partial work or produces a false reply."""

from __future__ import annotations

import grpc
import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from amends import Rejected, TryLater, barrier
from tests.support.barrier.stage import EFFECTS, Stage, Step, write_effect
from timeline.v1 import timeline_pb2 as pb

pytestmark = pytest.mark.conformance

OK, UNKNOWN = grpc.StatusCode.OK, grpc.StatusCode.UNKNOWN
STEP = Step(saga_id="s-1")


async def is_undone_and_runs_again(stage: Stage) -> None:
    """Assert that the outcome is unknown, nothing was committed, and a correct retry succeeds."""
    answer = await stage.do(STEP)
    assert answer.code is UNKNOWN, answer
    assert (stage.rig.effects(), stage.rig.rows()) == ([], {})
    stage.handlers.do, stage.handlers.swallowed, stage.handlers.blocks = write_effect, (), 1
    assert (await stage.do(STEP)).code is OK
    assert stage.rig.effects() == ["s-1"]


async def test_an_exception_rolls_back(stage: Stage) -> None:
    """S4."""
    stage.handlers.do = fail
    await is_undone_and_runs_again(stage)


async def test_a_swallowed_exception_rolls_back(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    """S4."""
    stage.handlers.do, stage.handlers.swallowed = fail, (BaseException,)
    await is_undone_and_runs_again(stage)
    assert "ValueError left the barrier's block" in caplog.text


async def test_swallowed_rejection_is_still_sent(stage: Stage) -> None:
    """S4."""
    stage.handlers.do, stage.handlers.swallowed = refuse, (BaseException,)
    answer = await stage.do(STEP)
    assert (answer.code, answer.sealed) == (grpc.StatusCode.FAILED_PRECONDITION, True)
    assert (stage.rig.effects(), stage.rig.rows()) == ([], {"s-1/do/action": "rejected"})


async def test_try_later_rolls_back(stage: Stage) -> None:
    """S4: even if the handler catches it."""
    for swallowed in ((), (BaseException,)):
        stage.handlers.do, stage.handlers.swallowed = put_off, swallowed
        answer = await stage.do(STEP)
        assert (answer.code, answer.trailers["amends-executed"]) == (grpc.StatusCode.UNAVAILABLE, "no")
        assert (stage.rig.effects(), stage.rig.rows()) == ([], {})
    stage.handlers.do = write_effect
    assert (await stage.do(STEP)).code is OK


async def test_handler_cannot_override_stored_reply(stage: Stage) -> None:
    """S2."""
    done = await stage.do(STEP)
    stage.handlers.swallowed = (BaseException,)
    assert (await stage.do(STEP)).response == done.response != b""
    undone = Step(saga_id="s-2")
    await stage.undo(undone)
    assert (await stage.do(undone)).sealed


async def test_context_abort_with_rejection_code_is_recorded(stage: Stage) -> None:
    """S4."""
    stage.handlers.aborted = grpc.StatusCode.OUT_OF_RANGE
    answer = await stage.do(STEP)
    assert (answer.code, answer.text) == (grpc.StatusCode.OUT_OF_RANGE, "too much")
    stage.handlers.aborted = None
    again = await stage.do(STEP)
    assert (again.code, again.text, again.sealed) == (grpc.StatusCode.OUT_OF_RANGE, "too much", True)
    assert (stage.rig.effects(), stage.rig.rows()) == ([], {"s-1/do/action": "rejected"})


async def test_context_abort_with_other_code_rolls_back(stage: Stage) -> None:
    """S4."""
    stage.handlers.aborted = grpc.StatusCode.INTERNAL
    assert (await stage.do(STEP)).code is grpc.StatusCode.INTERNAL
    assert (stage.rig.effects(), stage.rig.rows()) == ([], {})


async def test_second_block_is_refused(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    """S2."""
    stage.handlers.blocks = 2
    await is_undone_and_runs_again(stage)
    assert "this call has a barrier already" in caplog.text


@pytest.mark.sqlalchemy
async def test_handler_cannot_commit(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    """S2."""

    def body(session: Session) -> pb.DoResponse:
        response = write_effect(session)
        session.commit()
        return response

    stage.handlers.do = body
    await is_undone_and_runs_again(stage)
    assert "leave the commit out" in caplog.text


@pytest.mark.parametrize("ended", [Session.rollback, Session.close, Session.reset])
@pytest.mark.sqlalchemy
async def test_ended_transaction_is_detected(stage: Stage, ended: object, caplog: pytest.LogCaptureFixture) -> None:
    """S2: later work would have no barrier row."""

    def body(session: Session) -> pb.DoResponse:
        write_effect(session)
        assert callable(ended)
        ended(session)
        return write_effect(session)

    stage.handlers.do = body
    await is_undone_and_runs_again(stage)
    assert "was ended inside the barrier's block" in caplog.text


async def test_swallowed_statement_error(stage: Stage) -> None:
    """S4: PostgreSQL silently rolls such a transaction back at commit."""

    def body(session: Session) -> pb.DoResponse:
        response = write_effect(session)
        with pytest.raises(Exception, match="nowhere"):
            session.execute(text("SELECT * FROM nowhere"))
        return response

    stage.handlers.do = body
    if stage.rig.on_postgres:
        await is_undone_and_runs_again(stage)
    else:
        assert (await stage.do(STEP)).code is OK
        assert stage.rig.effects() == ["s-1"]


async def test_savepoints_are_allowed(stage: Stage) -> None:

    def body(session: Session) -> pb.DoResponse:
        with session.begin_nested():
            response = write_effect(session)
        with session.begin_nested() as part:
            write_effect(session)
            part.rollback()
        return response

    stage.handlers.do = body
    assert (await stage.do(STEP)).code is OK
    assert stage.rig.effects() == ["s-1"]


@pytest.mark.sqlalchemy
async def test_before_commit_hook_joins_the_transaction(stage: Stage) -> None:

    def body(session: Session) -> pb.DoResponse:
        barrier.before_commit(lambda session: session.execute(EFFECTS.insert().values(name="told")))
        return write_effect(session)

    def failing(session: Session) -> pb.DoResponse:
        barrier.before_commit(fail)
        return write_effect(session)

    stage.handlers.do = failing
    assert (await stage.do(STEP)).code is UNKNOWN
    assert stage.rig.effects() == []
    stage.handlers.do = body
    assert [(await stage.do(STEP)).code for _ in range(2)] == [OK, OK]
    assert stage.rig.effects() == ["s-1", "told"]


def fail(session: Session) -> pb.DoResponse:
    """Write a row, then fail."""
    write_effect(session)
    raise ValueError("out of order")


def refuse(session: Session) -> pb.DoResponse:
    """Write a row, then reject."""
    write_effect(session)
    raise Rejected("too much")


def put_off(session: Session) -> pb.DoResponse:
    """Write a row, then raise TryLater."""
    write_effect(session)
    raise TryLater("in a minute")
