"""A long step leaves a saga `unproven` only for a reason. Neither a long outage nor another task's undo is one."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from amends import Committed, Compensated, Rejected, RunningSaga, Service, StepFailed, TryLater, current_step
from amends.testing import OperatorRequiredError, Rehearsal, run

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

HEARTBEAT = timedelta(seconds=5)
DAY = timedelta(days=1)
CHUNKS = 20
WHOLE = set(range(CHUNKS))


class Hosting:
    """Restores databases. The one named "corrupt" is rejected at its tenth chunk.

    Before that, the step raises `TryLater` in `outage_attempts` attempts, and hangs in the attempt `hung_attempt`.
    """

    def __init__(self, *, has_compensation=False, outage_attempts=0, hung_attempt=0):
        self.service = Service("doubts.Hosting", barrier=False)
        self.databases = databases = {}

        @self.service.step
        async def create(name: str, seconds: int) -> None:
            await asyncio.sleep(seconds)
            databases[name] = set()

        @create.compensate
        async def delete(name: str) -> None:
            databases.pop(name, None)

        async def restore(name: str) -> bool:
            step = current_step()
            for number in range(step.last_checkpoint(int) or 0, CHUNKS):
                if step.attempt == hung_attempt:
                    step.report()
                    await asyncio.sleep(60)
                if number == 5 and step.attempt <= outage_attempts:
                    raise TryLater("the storage is down")
                if number == 10 and name == "corrupt":
                    raise Rejected("bad chunk", reason="CORRUPT")

                await asyncio.sleep(1)
                databases.setdefault(name, set()).add(number)
                step.report(checkpoint=number + 1)
            return True

        self.create = create
        if has_compensation:
            self.restore = self.service.step(restore, heartbeat=HEARTBEAT)
            self._add_compensation_and_lookup()
        else:
            self.restore = self.service.step(restore, heartbeat=HEARTBEAT, compensation=False)

    def _add_compensation_and_lookup(self):
        @self.restore.compensate
        async def wipe(name: str) -> None:
            self.databases.get(name, set()).clear()

        @self.restore.lookup
        async def find_any_chunk(name: str) -> bool | None:
            return True if self.databases.get(name) else None

    def result_of(self, function):
        saga = self.service.saga(timeout=DAY)(function)

        async def rehearse():
            async with Rehearsal({"worker": [self.service]}) as rehearsal:
                handle = await rehearsal.client.start(saga())
                await rehearsal.settled(handle.saga_id)
                return await handle.wait()

        return run(rehearse)


each_kind = pytest.mark.parametrize("has_compensation", [False, True], ids=["nothing to undo", "compensation"])


@each_kind
@pytest.mark.parametrize("hung_attempt", [0, 7], ids=["no hang", "a hang that is left out"])
def test_refusal_after_a_long_outage_is_clean_unless_an_attempt_hung(has_compensation, hung_attempt):
    """The ledger keeps 25 attempts of a call, and only counts the others."""
    hosting = Hosting(has_compensation=has_compensation, outage_attempts=40, hung_attempt=hung_attempt)

    async def provision(saga: RunningSaga) -> None:
        await saga.call(hosting.create("corrupt", 0))
        await saga.call(hosting.restore("corrupt"))

    if hung_attempt and has_compensation:  # The hung handler may have finished what the lookup finds.
        with pytest.raises(OperatorRequiredError, match="restore OUTCOME_UNKNOWN"):
            hosting.result_of(provision)
    elif hung_attempt:
        assert hosting.result_of(provision).unproven
    else:
        result = hosting.result_of(provision)
        assert isinstance(result, Compensated)
        assert (result.reason, result.unproven) == ("CORRUPT", False)
        assert hosting.databases == {}


@each_kind
@pytest.mark.parametrize("undo", ["savepoint", "cancelled savepoint", "compensate"])
def test_task_that_undoes_its_own_step_leaves_no_doubt_about_another_task(has_compensation, undo):
    hosting = Hosting(has_compensation=has_compensation)

    async def in_savepoint(saga, name, seconds):
        with suppress(StepFailed):
            async with saga.savepoint():
                await saga.call(hosting.create(name, seconds))
                await saga.call(hosting.restore(name))

    async def with_compensate(saga, name, seconds):
        await saga.call(name, hosting.create(name, seconds))
        try:
            await saga.try_call(hosting.restore(name))
        except StepFailed:
            await saga.compensate(name)

    async def provision(saga: RunningSaga) -> None:
        provision_one = with_compensate if undo == "compensate" else in_savepoint
        undone = asyncio.create_task(provision_one(saga, "corrupt", 1))
        kept = asyncio.create_task(provision_one(saga, "sound", 2))
        if undo == "cancelled savepoint":
            await saga.sleep("pause", timedelta(seconds=5))
            undone.cancel()
        await asyncio.wait([undone, kept])

    result = hosting.result_of(provision)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert hosting.databases == {"sound": WHOLE}


def test_undo_by_the_task_that_started_both_steps_waits_for_the_long_one():
    hosting = Hosting()

    async def provision(saga: RunningSaga) -> None:
        created = asyncio.create_task(saga.call(hosting.create("sound", 1)))

        async def restore_later():
            await created
            await saga.call(hosting.restore("sound"))

        restored = asyncio.create_task(restore_later())
        await saga.sleep("pause", timedelta(seconds=5))
        await saga.compensate("create")
        await restored

    assert not hosting.result_of(provision).unproven
    assert hosting.databases == {}
