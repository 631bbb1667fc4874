"""Sagas with different fairness keys take turns. A node has room for 200 sagas, so most of a burst is in the ledger."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Committed, InvalidRequestError, Rejected, RunningSaga, Saga, Service
from amends.testing import Rehearsal, run
from amends.v1.operator_service_pb2 import RerunSagaRequest, RetrySagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.engine.execution.queues.rounds import KEY_COUNT_LIMIT, Rounds

HOUR = timedelta(hours=1)
BURST = 80
TWO_ROUNDS = 8


@dataclass
class Tenant:
    name: str
    notes: str = ""


class Exports:
    """A saga whose step takes a second, and which records the order of the calls."""

    def __init__(self, **limit):
        self.service = Service("fairness.Exports", barrier=False)
        self.calls = []

        @self.service.step(**(limit or {"concurrency": 4}))
        async def render(tenant: str) -> None:
            self.calls.append(tenant)
            await asyncio.sleep(1)

        @self.service.saga(timeout=HOUR)
        async def export(saga: RunningSaga, tenant: str) -> None:
            await saga.pivot(render(tenant))

        @self.service.saga(timeout=HOUR)
        async def parent(saga: RunningSaga, tenant: str) -> None:
            await saga.pivot(export(tenant))

        self.render = render
        self.export = export
        self.parent = parent

    def calls_after_a_burst(self, burst_key, later_key, *, later_count=1, saga=None, between=None, room=200):
        """Start a burst of "big" and then sagas of "small". Return the calls that began after the first of those."""
        saga = saga or self.export

        async def main():
            async with Rehearsal({"exports": [self.service]}, settings={"max_running_sagas": room}) as rehearsal:
                client = rehearsal.client
                handles = []
                for _ in range(BURST):
                    handles.append(await client.start(saga("big"), fairness_key=burst_key))
                    await asyncio.sleep(0.001)
                await asyncio.sleep(3)
                if between:
                    await between(rehearsal)

                count_before = len(self.calls)
                handles += [await client.start(saga("small"), fairness_key=later_key) for _ in range(later_count)]
                for handle in handles:
                    assert isinstance(await handle.wait(), Committed)
                return self.calls[count_before:]

        calls = run(main)
        assert calls.count("big") > 3 * TWO_ROUNDS
        return calls


@pytest.mark.parametrize("limit", [{"concurrency": 4}, {"total_concurrency": 4}, {"rate": 4}], ids=str)
@pytest.mark.slow
def test_a_burst_does_not_delay_another_tenant(limit):
    calls = Exports(**limit).calls_after_a_burst("big", "small")

    assert calls.index("small") <= TWO_ROUNDS


@pytest.mark.parametrize(("burst_key", "later_key"), [("big", "small"), ("big", None), (None, "small")])
@pytest.mark.parametrize("room", [200, 10_000])
@pytest.mark.slow
def test_two_bursts_share_the_slots(burst_key, later_key, room):
    calls = Exports().calls_after_a_burst(burst_key, later_key, later_count=60, room=room)

    assert 16 <= calls[:48].count("small") <= 32


def test_sagas_without_a_key_keep_their_order():
    calls = Exports().calls_after_a_burst(None, None)

    assert calls[-1] == "small"


def test_children_inherit_the_key():
    exports = Exports()

    calls = exports.calls_after_a_burst("big", "small", saga=exports.parent, room=10_000)

    assert calls.index("small") <= TWO_ROUNDS


def test_an_open_saga_and_a_rerun_have_the_key_beside_their_labels():
    exports = Exports()
    options = {"labels": {"plan": "free"}, "fairness_key": "Müller & Söhne"}

    @exports.service.saga(timeout=HOUR)
    async def refused(saga: RunningSaga, tenant: str) -> None:
        raise Rejected("not today")

    async def main():
        async with Rehearsal({"exports": [exports.service]}) as rehearsal:
            async with rehearsal.client.open("opened", **options) as saga:
                await saga.commit()
            await rehearsal.run(refused("big"), saga_id="refused", **options)
            await OperatorServiceStub(rehearsal.channel).RerunSaga(RerunSagaRequest(saga_id="refused", reason="again"))
            return [dict((await rehearsal.client.get(saga_id)).labels) for saga_id in ("opened", "refused~re-run")]

    assert run(main) == [{"plan": "free", "amends.fairness_key": "Müller & Söhne"}] * 2


def test_keys_take_turns_after_a_crash():
    async def crash(rehearsal):
        count_before = len(exports.calls)
        rehearsal.kill()
        while len(exports.calls) < count_before + TWO_ROUNDS:  # noqa: ASYNC110 - on virtual time
            await asyncio.sleep(1)

    exports = Exports()

    calls = exports.calls_after_a_burst("big", "small", between=crash)

    assert calls.index("small") <= TWO_ROUNDS


def test_run_now_keeps_the_turn_of_a_saga_that_has_not_begun():
    exports = Exports()
    declared = Saga("declared", input=Tenant, timeout=HOUR)
    declared.pivot("render", exports.render(declared.input.name))

    async def main():
        async with Rehearsal({"exports": [exports.service]}, settings={"max_running_sagas": 200}) as rehearsal:
            for name in ["big"] * BURST:
                await rehearsal.client.start(declared, Tenant(name), fairness_key="big")
                await asyncio.sleep(0.001)
            await asyncio.sleep(3)

            handle = await rehearsal.client.start(declared, Tenant("hurried"), fairness_key="big")
            last = await rehearsal.client.start(declared, Tenant("last"), fairness_key="big")
            assert rehearsal._store.records[handle.saga_id].stored.saga.awaits_first_turn

            await OperatorServiceStub(rehearsal.channel).RetrySaga(RetrySagaRequest(saga_id=handle.saga_id))
            await last.wait()

    run(main)

    assert exports.calls[-2:] == ["hurried", "last"]


def test_keys_take_turns_in_the_wait_for_memory():
    """Large sagas fill their part of the node's memory, so the rest wait in the ledger before they reach any queue."""
    exports = Exports(concurrency=100)
    declared = Saga("declared", input=Tenant, timeout=HOUR)
    declared.pivot("render", exports.render(declared.input.name))

    async def main():
        async with Rehearsal({"exports": [exports.service]}, settings={"max_running_bytes": 4 << 20}) as rehearsal:
            handles = []
            for key in ["big"] * 40 + ["small"]:
                handles.append(await rehearsal.client.start(declared, Tenant(key, "x" * 300_000), fairness_key=key))
                await asyncio.sleep(0.001)
            assert rehearsal._store.records[handles[-1].saga_id].stored.waits_for is None
            assert not rehearsal._store.records[handles[-1].saga_id].stored.saga.begun

            for handle in handles:
                await handle.wait()

    run(main)

    assert exports.calls.index("small") < 20


def test_keys_take_turns_when_functions_wait_for_their_launch():
    calls = Exports(concurrency=100).calls_after_a_burst("big", "small", room=10)

    assert calls.index("small") <= TWO_ROUNDS


@pytest.mark.parametrize("key", [7, "x" * 257, "a\0b", "\ud800"], ids=["int", "long", "nul", "surrogate"])
def test_an_invalid_key_is_refused_with_the_rule(key):
    exports = Exports()

    async def main():
        async with Rehearsal({"exports": [exports.service]}) as rehearsal:
            await rehearsal.run(exports.export("big"), fairness_key=key)

    with pytest.raises(InvalidRequestError, match="fairness_key must be a str of at most 256 characters"):
        run(main)


def test_a_queue_forgets_its_oldest_key_at_the_limit():
    rounds = Rounds()
    assert [rounds.next_place("first", 100) for _ in range(2)] == [101, 102]

    for number in range(KEY_COUNT_LIMIT):
        rounds.next_place(str(number), 100)

    assert rounds.next_place("first", 100) == 101
