"""A program sees the code and subject of each warning, and accepts one in a rehearsal and in a fault matrix."""

import asyncio
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from amends import Committed, Rejected, RunningSaga
from amends._warnings.emitting import emit
from amends._warnings.entries.functions import DROPPED_QUESTION
from amends._warnings.entries.steps import TRAILERS_DROPPED
from amends.testing import FaultMatrix
from amends.testing._matrix.report import warning_lines
from tests.sdk.functions.shop import MINUTE, SECOND, Event, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


def noisy(shop):
    """Its two listeners reject after the pivot, with the reasons BILL and SHIP."""

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async def listen(reason):
            await saga.wait_for("stop", Event, timeout=SECOND, on_timeout="continue")
            raise Rejected("too late", reason=reason)

        await saga.pivot("pay", shop.do("pay"))
        await asyncio.gather(listen("BILL"), listen("SHIP"), return_exceptions=True)

    return flow


@pytest.mark.parametrize(
    ("accepted", "subjects"),
    [
        ("dropped-question", ["flow.BILL"]),
        ("late-rejection:bill", ["flow.SHIP"]),
        ("late-rejection:flow", []),
        ("late-rejection", []),
    ],
)
@on_virtual_time
async def test_accepting_one_step_leaves_the_others(shop, accept_warnings, accepted, subjects):
    accept_warnings(accepted)

    result = await shop.run(noisy(shop))

    assert isinstance(result, Committed)
    assert sorted({warning.subject for warning in shop.rehearsal.warnings}) == subjects
    assert all(warning.code == "late-rejection" for warning in shop.rehearsal.warnings)


@pytest.mark.parametrize(("name", "count"), [("pay", 0), ("charge", 0), ("ship", 1)])
@on_virtual_time
async def test_warning_in_a_handler_is_accepted_at_its_step_or_function(shop, accept_warnings, name, count):
    @shop.service.step
    async def charge(item: Item) -> None:
        emit(TRAILERS_DROPPED("x-debug", limit=100))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", charge(item))

    accept_warnings(f"trailers-dropped:{name}")

    await shop.run(flow)

    assert len(shop.rehearsal.notices) == count


@on_virtual_time
async def test_rehearsal_repeats_the_suggestion_for_a_misspelt_code(shop, accept_warnings):
    """The module that accepts it is imported while pytest collects the tests, and pytest hides that log."""
    accept_warnings("late-rejections")

    await shop.run(noisy(shop))

    (notice,) = shop.rehearsal.notices
    assert "Did you mean 'late-rejection'?" in notice


def test_matrix_keeps_notices_apart_from_mistakes(shop, accept_warnings):
    @shop.service.step(compensation=False)
    async def mail() -> None:
        emit(TRAILERS_DROPPED("x-debug", limit=100))
        emit(DROPPED_QUESTION("flow.extend", function="flow", name="extend"))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call(mail())

    @asynccontextmanager
    async def world():
        yield SimpleNamespace(participants=lambda: {"shop": [shop.service]}, check=lambda _: None)

    accept_warnings("dropped-question")
    matrix = FaultMatrix(flow, input=Item(), world=world)

    result = matrix.run(matrix.cases()[0])

    assert result.warnings == ()
    assert [notice.code for notice in result.notices] == ["trailers-dropped"]
    assert f"notice: {result.notices[0]}" in warning_lines(result)


@pytest.mark.provokes("task-outlives-run")
@on_virtual_time
async def test_task_that_swallows_its_cancellation_gets_a_notice(shop):
    may_end = False

    async def linger():
        while not may_end:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        shop.log.append(asyncio.create_task(linger()))
        await saga.pivot("pay", shop.do("pay"))

    async with shop.started(flow) as handle:
        await shop.end(handle)
        await asyncio.sleep(MINUTE.total_seconds())
        may_end = True
        shop.log[0].cancel()

    assert [notice.code for notice in shop.rehearsal.notices] == ["task-outlives-run"]
    assert shop.rehearsal.warnings == []
