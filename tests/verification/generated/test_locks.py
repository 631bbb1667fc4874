"""The oracle notices each broken rule of locks (S14), and the seeds combine locks with the other features."""

from collections import Counter
from dataclasses import replace

import pytest

from amends_coordinator.core import guards, locks
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.memory.store import MemoryStore
from tests.support.generated.draw import draw_scenario, has_locks
from tests.support.generated.locks import WAITER_COUNTS, count_waiters
from tests.support.generated.scenario import Command, Incident, Saga, Scenario, Step
from tests.verification.generated.simulation import simulate

WORK = (Step("a"), Step("b", "sleep", wait_s=20), Step("c"))
HOLDER = Saga("holder", WORK, lock_fields=("1",))
WAITER = Saga("waiter", (Step("a"),), start_s=1, lock_list=("2", "1"))
SLOW_UNDO = Step("a", undo_behavior="try_later", undo_attempts=8)
ROLLING_BACK = replace(HOLDER, steps=(SLOW_UNDO, Step("b", behavior="reject")))
IMPATIENT = replace(WAITER, lock_timeout_s=5)


def grant_to_anyone(patch):
    patch.setattr(guards, "may_grant_locks", lambda *_: True)


def release_before_the_rollback(patch):
    patch.setattr(guards, "has_left_queues", lambda saga: saga.state is not SagaState.RUNNING)


def serve_the_newest_first(patch):
    real = MemoryStore.lock_queues

    def newest_first(queue):
        return sorted(queue, key=lambda record: (record.awaits_locks, -record.stored.saga.created_time))

    def lock_queues(store):
        return {lock_id: newest_first(queue) for lock_id, queue in real(store).items()}

    patch.setattr(MemoryStore, "lock_queues", lock_queues)


def never_release(patch):
    patch.setattr(guards, "has_left_queues", lambda _: False)


def never_time_out(patch):
    patch.setattr(locks, "timeout_failure", lambda *_: None)


def halve_the_timeout(patch):
    real = locks.as_waiter

    def as_waiter(new):
        end_time = new.created_time + new.plan.lock_timeout_us // 2
        return locks.replace(real(new), deadline_time=end_time, due_time=end_time)

    patch.setattr(locks, "as_waiter", as_waiter)


def count_the_wait_as_running_time(patch):
    real = locks.granted

    def granted(waiter, now):
        return locks.replace(real(waiter, now), deadline_time=waiter.created_time + waiter.plan.timeout_us)

    patch.setattr(locks, "granted", granted)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "sagas", "rule"),
    [
        (grant_to_anyone, (HOLDER, WAITER), "locks-overlap"),
        (release_before_the_rollback, (ROLLING_BACK, WAITER), "locks-overlap"),
        (serve_the_newest_first, (HOLDER, WAITER, replace(WAITER, name="later", start_s=5)), "lock-out-of-order"),
        (never_release, (HOLDER, replace(WAITER, lock_timeout_s=60)), "lock-timeout-without-rival"),
        (never_release, (HOLDER, replace(WAITER, lock_timeout_s=60)), "lock-granted-late"),
        (never_time_out, (HOLDER, IMPATIENT), "lock-timeout-late"),
        (halve_the_timeout, (HOLDER, IMPATIENT), "lock-timeout-early"),
        (
            count_the_wait_as_running_time,
            (HOLDER, replace(WAITER, timeout_s=15, lock_timeout_s=60)),
            "healthy-rolled-back",
        ),
    ],
)
def test_planted_bug_is_noticed(monkeypatch, plant, sagas, rule):
    scenario = Scenario(0, sagas)
    assert simulate(scenario).violations == []
    plant(monkeypatch)
    assert rule in {violation.rule for violation in simulate(scenario).violations}


@pytest.mark.slow
def test_hold_does_not_stop_the_lock_timeout_but_a_restore_does():
    held = replace(IMPATIENT, commands=(Command("hold", 0.5, 60),))
    restore = Incident("restore", 2, amount_s=400)
    waits_s = []
    for scenario in (Scenario(0, (HOLDER, held)), Scenario(0, (HOLDER, IMPATIENT), (restore,))):
        report = simulate(scenario)
        summary = report.evidences[1].summary
        assert report.violations == []
        assert summary.failure_reason == "LOCK_TIMED_OUT"
        waits_s.append(summary.failure_s)
    assert waits_s[0] < 20
    assert waits_s[1] > 400


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_waiters_meet_every_other_feature():
    counts = Counter()
    for seed in filter(has_locks, range(300)):
        scenario = draw_scenario(seed)
        counts += count_waiters(scenario, simulate(scenario).evidences)
        if counts.keys() == set(WAITER_COUNTS):
            break
    assert counts.keys() == set(WAITER_COUNTS)
