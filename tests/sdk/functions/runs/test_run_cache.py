"""A worker resumes a cached run instead of replaying its function, and the saga cannot tell the difference."""

import asyncio
from dataclasses import replace

import pytest

from amends import Committed, Compensated, RunningSaga, StepRejected, SyncRunningSaga
from amends._functions import run_cache
from amends._functions.run_cache import THREAD_BYTES, RunCache
from amends._functions.runs.replaying_run import MIN_CACHED_OUTCOMES
from amends._functions.worker import Worker, _RunSession
from amends._process.task_factory import TaskFactory
from amends.testing import Rehearsal
from amends.v1.operator_service_pb2 import Hold, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import KnownHistory
from amends_coordinator.engine.engine import Engine
from amends_coordinator.grpc_api.servicers.runs import RunService
from tests.sdk.functions.shop import MINUTE, SECOND, Event, Item, at
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

both_forms = pytest.mark.parametrize("is_blocking", [False, True], ids=["async", "blocking"])


@pytest.fixture
def workers(monkeypatch):
    """Turn the cache on in rehearsals, and list their workers."""
    workers = []
    new_worker = Rehearsal._new_worker

    def caching(*arguments):
        workers.append(worker := new_worker(*arguments))
        worker.caches_runs = True
        return worker

    monkeypatch.setattr(Rehearsal, "_new_worker", caching)
    return workers


@pytest.fixture
def histories(monkeypatch):
    """List the responses of `GetSagaHistory` that runs get."""
    responses = []
    history = _RunSession.history

    async def recording(session, known):
        responses.append(response := await history(session, known))
        return response

    monkeypatch.setattr(_RunSession, "history", recording)
    return responses


def take_turns(monkeypatch, worker_count):
    """Give each launch the cache of the next worker, as a fleet would."""
    caches = [RunCache() for _ in range(worker_count)]
    launch = Worker.launch
    drop_runs = Worker.drop_runs

    async def launch_at_next(worker, function, request, step):
        worker._cache = caches[step.attempt % worker_count]
        await launch(worker, function, request, step)

    async def drop_all(worker):
        await drop_runs(worker)
        for cache in caches:
            await cache.clear()

    monkeypatch.setattr(Worker, "launch", launch_at_next)
    monkeypatch.setattr(Worker, "drop_runs", drop_all)


async def grow_history(saga):
    for _ in range(MIN_CACHED_OUTCOMES):
        await saga.sleep("warm_up", 0 * SECOND)


def waiting_function(shop, *, is_blocking=False, **options):
    """Return a function that is cached at each of two waits for `go`. It logs its start and end in `shop.runs`."""
    shop.runs = []

    async def flow(saga: RunningSaga, item: Item) -> None:
        for _ in range(MIN_CACHED_OUTCOMES):
            await saga.call(shop.do("hold"))
        shop.runs.append("start")
        try:
            await saga.wait_for("go", Event)
            await saga.call(shop.do("pack"))
            await saga.wait_for("go", Event)
        finally:
            shop.runs.append("end")

    def blocking_flow(saga: SyncRunningSaga, item: Item) -> None:
        for _ in range(MIN_CACHED_OUTCOMES):
            saga.call(shop.do("hold"))
        shop.runs.append("start")
        try:
            saga.wait_for("go", Event)
            saga.call(shop.do("pack"))
            saga.wait_for("go", Event)
        finally:
            shop.runs.append("end")

    return shop.saga(**options)(blocking_flow if is_blocking else flow)


async def finish(shop, handle):
    for event_id in "12":
        await asyncio.sleep(60)
        assert (await handle.get()).suspended
        await handle.signal("go", Event(event_id), event_id=event_id)
    assert isinstance(await shop.end(handle), Committed)


@both_forms
@on_virtual_time
async def test_suspended_function_is_resumed_without_a_replay(shop, workers, is_blocking):
    async with shop.started(waiting_function(shop, is_blocking=is_blocking)) as handle:
        await finish(shop, handle)

    assert shop.runs == ["start", "end"]
    assert shop.log.count("pack") == 1


@on_virtual_time
async def test_rehearsal_replays_after_each_wait(shop):
    async with shop.started(waiting_function(shop)) as handle:
        await finish(shop, handle)

    assert shop.runs == ["start", "end"] * 3


@on_virtual_time
async def test_development_node_makes_its_workers_replay(shop, workers, monkeypatch):
    construct = RunService.__init__

    def for_development(service, dependencies, *others):
        construct(service, replace(dependencies, settings=replace(dependencies.settings, development=True)), *others)

    monkeypatch.setattr(RunService, "__init__", for_development)
    async with shop.started(waiting_function(shop)) as handle:
        await finish(shop, handle)

    assert shop.runs == ["start", "end"] * 3


@pytest.mark.parametrize(
    "change",
    [KnownHistory.Clear, lambda known: known.outcome_time.FromSeconds(1)],
    ids=["no_known_history", "another_history"],
)
@on_virtual_time
async def test_run_is_replayed_unless_the_node_confirms_its_history(shop, workers, monkeypatch, change):
    get_history = RunService.GetSagaHistory

    async def changed(service, request, context):
        change(request.known)
        return await get_history(service, request, context)

    monkeypatch.setattr(RunService, "GetSagaHistory", changed)
    async with shop.started(waiting_function(shop)) as handle:
        await finish(shop, handle)

    assert shop.runs == ["start", "end"] * 3


@on_virtual_time
async def test_restored_saga_is_replayed(shop, workers, histories, monkeypatch):
    open_engine = Engine.open

    async def open_held(engine):
        await open_engine(engine)
        await engine.commands.hold_after_restore()

    async with shop.started(waiting_function(shop)) as handle:
        await at(10)
        monkeypatch.setattr(Engine, "open", open_held)
        shop.rehearsal.kill()
        await at(40)
        assert shop.runs == ["start"]

        release = ReleaseHoldRequest(scope=Hold.SCOPE_EVERYTHING, reason="restored")
        await OperatorServiceStub(shop.rehearsal.channel).ReleaseHold(release)
        await finish(shop, handle)

    assert not any(history.partial for history in histories)


@both_forms
@on_virtual_time
async def test_cached_run_sends_nothing_after_an_abort_and_ends_with_its_worker(shop, workers, is_blocking):
    async with shop.started(waiting_function(shop, is_blocking=is_blocking)) as handle:
        await at(10)
        await handle.abort()
        assert isinstance(await shop.end(handle), Compensated)

        began_s = asyncio.get_running_loop().time()
        await workers[0].hand_over()
        assert asyncio.get_running_loop().time() == began_s
        assert shop.runs == ["start", "end"]

    assert set(shop.log) == {"hold", "undo hold"}


@both_forms
@pytest.mark.parametrize("ending", ["abort", "timeout"])
@on_virtual_time
async def test_cached_run_leaves_within_a_minute_of_its_rollback(shop, workers, ending, is_blocking):
    async with shop.started(waiting_function(shop, is_blocking=is_blocking, timeout=5 * MINUTE)) as handle:
        await at(290)
        assert shop.runs == ["start"]
        if ending == "abort":
            await handle.abort()

        await at(350)
        assert shop.runs == ["start", "end"]


@on_virtual_time
async def test_cached_run_leaves_after_a_commit_on_another_worker(shop, workers):
    async with shop.started(waiting_function(shop)) as handle:
        await at(10)
        cache = workers[0]._cache
        workers[0]._cache = RunCache()
        for event_id in "12":
            await handle.signal("go", Event(event_id), event_id=event_id)
        assert isinstance(await shop.end(handle), Committed)

        workers[0]._cache = cache
        await at(70)
        assert shop.runs.count("start") == shop.runs.count("end")


@on_virtual_time
async def test_only_ended_sagas_leave_the_cache_even_after_an_outage(shop, workers, monkeypatch):
    monkeypatch.setattr("amends._functions.worker.MAX_LISTED_IDS", 2)
    function = waiting_function(shop)

    async with shop.started(function) as running:
        aborted = [await shop.rehearsal.client.start(function, Item()) for _ in range(4)]
        await at(10)
        for handle in aborted:
            await handle.abort()
        await at(29.9)
        shop.rehearsal.kill()

        await at(100)
        assert shop.runs.count("end") == len(aborted)
        assert list(workers[0]._cache.saga_ids().values()) == [[running.saga_id]]


@on_virtual_time
async def test_cached_run_expires(shop, workers, monkeypatch):
    monkeypatch.setattr(run_cache, "MAX_AGE_S", 30)
    async with shop.started(waiting_function(shop)) as handle:
        await at(29)
        assert shop.runs == ["start"]
        await at(31)
        assert shop.runs == ["start", "end"]
        await finish(shop, handle)


@on_virtual_time
async def test_cached_runs_hold_no_slot_and_only_a_few_threads(shop, workers, monkeypatch):
    monkeypatch.setattr(run_cache, "CACHE_BYTES", 3 * THREAD_BYTES)
    function = waiting_function(shop, is_blocking=True, concurrency=1)

    async with shop.started(function) as first:
        others = [await shop.rehearsal.client.start(function, Item()) for _ in range(3)]
        await at(30)
        assert shop.runs.count("start") == 4
        assert shop.runs.count("end") == 2

        for handle in (first, *others):
            await finish(shop, handle)


@on_virtual_time
async def test_run_that_exceeds_the_cache_evicts_no_other(shop, workers, monkeypatch):
    monkeypatch.setattr(run_cache, "CACHE_BYTES", 200_000)
    small = waiting_function(shop)

    @shop.saga()
    async def large(saga: RunningSaga, item: Item) -> None:
        await grow_history(saga)
        await saga.call(shop.do("x" * 200_000))
        try:
            await saga.wait_for("go", Event)
        finally:
            shop.runs.append("large ends")

    async with shop.started(small):
        await at(10)
        await shop.rehearsal.client.start(large, Item())
        await at(20)
        assert shop.runs == ["start", "large ends"]


@pytest.mark.parametrize("worker_count", [1, 3])
@on_virtual_time
async def test_cached_run_catches_up_with_other_workers(shop, workers, histories, monkeypatch, worker_count):
    """Each turn has a slow step, a dropped wait, a patch, a compensation and a failure."""
    take_turns(monkeypatch, worker_count)
    seen_by_turn = {}

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        listener = asyncio.create_task(saga.wait_for("stop", Event))
        await grow_history(saga)
        for turn in range(5):
            timer = asyncio.create_task(saga.sleep("limit", 30 * MINUTE))
            slow = await saga.call("slow", shop.do(f"slow {turn}", 20))
            timer.cancel()
            is_patched = saga.patched(f"edit_{turn}")
            await saga.call(f"trial_{turn}", shop.do(f"trial {turn}"))
            await saga.compensate(f"trial_{turn}")
            with pytest.raises(StepRejected):
                await saga.try_call("refused", shop.do("refused", is_refused=True))
            saga.set_status(f"turn {turn}")
            await saga.sleep("pause", MINUTE)
            seen_by_turn.setdefault(turn, set()).add((slow.name, is_patched, saga.now(), saga.uuid()))
        listener.cancel()

    async with shop.started(flow) as handle:
        assert isinstance(await shop.end(handle), Committed)
        assert (await handle.get()).status == "turn 4"

    turns = [[f"slow {turn}", f"trial {turn}", f"undo trial {turn}"] for turn in range(5)]
    assert shop.log == [effect for turn in turns for effect in turn]
    assert all(len(seen) == 1 for seen in seen_by_turn.values())
    assert all(history.partial for history in histories[-7:])
    assert {"warm_up", "stop-1", "slow"}.isdisjoint(step.name for step in histories[-1].steps)


@on_virtual_time
async def test_cached_run_of_older_code_stops_at_the_patch_of_another_worker(shop, workers, monkeypatch):
    take_turns(monkeypatch, 2)
    deployed = []

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        is_new_code = bool(deployed)
        await grow_history(saga)
        await saga.wait_for("go", Event)
        if is_new_code and saga.patched("check"):
            await saga.call("check", shop.do("check"))
            await saga.sleep("review", MINUTE)
        await saga.call("pack", shop.do("pack"))

    async with shop.started(flow) as handle:
        await at(10)
        deployed.append(True)
        await handle.signal("go", Event("1"))
        await at(100)
        (letter,) = (await handle.get()).dead_letters

    assert letter.error_reason == "HISTORY_MISMATCH"
    assert "saga.patched('check')" in letter.last_error
    assert shop.log == ["check"]


@on_virtual_time
async def test_run_that_wakes_in_the_cache_is_replayed(shop, workers):
    woken = asyncio.Event()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await grow_history(saga)
        shop.log.append("run")
        wait = asyncio.create_task(saga.wait_for("go", Event))
        await woken.wait()
        await saga.call(shop.do("pack"))
        await wait

    async with shop.started(flow) as handle:
        await at(10)
        woken.set()
        await at(20)
        await handle.signal("go", Event("1"))
        assert isinstance(await shop.end(handle), Committed)

    assert shop.log == ["run", "run", "pack"]


@on_virtual_time
async def test_stop_during_the_cleanup_of_an_outdated_run_closes_it_once(shop, workers, monkeypatch):
    """A second close would remove the task factory that other workers on this event loop still need."""
    monkeypatch.setattr("amends_coordinator.grpc_api.servicers.runs._begins_with", lambda *_: False)
    is_cleaning_up = asyncio.Event()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await grow_history(saga)
        try:
            await saga.sleep("pause", MINUTE)
        finally:
            is_cleaning_up.set()
            await asyncio.sleep(0.5)

    factory = TaskFactory.acquire()
    async with shop.started(flow):
        await is_cleaning_up.wait()
        await workers[0].drop_runs()
        assert asyncio.get_running_loop().get_task_factory() is factory
    factory.release()
