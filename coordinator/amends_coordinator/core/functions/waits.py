"""The sleeps of a saga function, its waits for signals, and the signals that arrive before their waits.

Only one wait ends for each suspension. The function may cancel the others once it sees that outcome, and a cancelled
wait must not have taken a signal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from amends_coordinator.core import client_driven, guards
from amends_coordinator.core.commands import CommandRefusedError, Refusal
from amends_coordinator.core.flow import start_timer
from amends_coordinator.core.functions.launches import change_state, is_suspended, number_outcome, state_of
from amends_coordinator.core.functions.steps import require_room
from amends_coordinator.core.model.client import UNTIL_ROLES, AddedStep, FunctionPlan, StepRole, queued_step, signal_of
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.plan import SignalPlan
from amends_coordinator.core.model.states import ACTION, RUNNING, IntentState
from amends_coordinator.core.settle import action_of, new_intent
from amends_coordinator.core.transitions import IntentMove

if TYPE_CHECKING:
    from amends_coordinator.core.commands import Signal
    from amends_coordinator.core.draft import Draft
    from amends_coordinator.core.model.ids import StepName
    from amends_coordinator.core.model.saga import Intent


class _Ending(NamedTuple):
    """A wait that is over, with the queued signal that it takes, if any."""

    time: Instant
    wait: StepName
    queued: Intent | None = None


def replace_waits(draft: Draft, waits: tuple[AddedStep, ...]) -> None:
    """Drop the open waits that a run has not listed, and begin its new ones."""
    listed = {wait.name: wait for wait in waits}
    open_waits: list[StepName] = []
    for name in state_of(draft).waits:
        if listed.pop(name, None) is None:
            draft.move(_intent(draft, name), IntentMove.DROP)
        else:
            open_waits.append(name)

    # The outcome of a pending call launches a run, which lists the new waits again.
    if all(call.is_child for call in draft.pending):
        for wait in listed.values():
            _begin(draft, wait)
        open_waits += listed
    change_state(draft, waits=tuple(open_waits))


def _begin(draft: Draft, wait: AddedStep) -> None:
    if wait.name in draft.plan.by_name:
        raise client_driven.name_in_use(draft, wait.name)
    require_room(draft)
    client_driven.append(draft, wait)
    draft.move(new_intent(draft, draft.plan.by_name[wait.name], ACTION, IntentState.QUEUED), IntentMove.WAIT)

    # Past the point of no return, the saga's timeout only calls an operator, whom a planned delay does not need.
    saga = draft.saga
    end_time = _end_time(draft, wait.name)
    is_final = saga.point_of_no_return_passed and not guards.pivot_is_open(saga)
    if is_final and end_time is not None and draft.at.now < min(end_time, saga.deadline_time):
        latest_time = draft.at.now + draft.plan.longest_timeout_us
        draft.change(deadline_time=Instant(min(saga.deadline_time + end_time - draft.at.now, latest_time)))


def _end_time(draft: Draft, name: StepName) -> Instant | None:
    """Store and return when an open wait ends without a signal."""
    step = client_driven.plan_of(draft).added[name]
    wait = _intent(draft, name)
    if step.role not in UNTIL_ROLES:
        return start_timer(draft, wait, step.wait_us) if step.wait_us else None
    if wait.wait_end_time != step.wait_us:  # a given time does not move with a restore
        draft.put(wait, next_attempt_time=Instant(step.wait_us))
    return Instant(step.wait_us)


def end_first_wait(draft: Draft) -> None:
    """End the wait of a suspended function that was over first, if any is."""
    ending = _first_ending(draft, draft.at.now)
    if ending is None:
        return
    if ending.queued is not None:
        draft.move(ending.queued, IntentMove.COMPLETE, response=None)
    _end(draft, ending.wait, None if ending.queued is None else ending.queued.signal)


def _first_ending(draft: Draft, now: Instant) -> _Ending | None:
    """A signal that was in time wins over the timeout, however late the executor sees it (S12)."""
    waits = state_of(draft).waits
    queue = _queue(draft) if any(map(signal_of, waits)) else []
    oldest = {signal_of(queued.step): queued for queued in reversed(queue)}

    endings: list[_Ending] = []
    for name in waits:
        if (queued := oldest.get(signal_of(name))) is not None:
            endings.append(_Ending(queued.created_time, name, queued))
        end_time = _end_time(draft, name)
        if end_time is not None and guards.sleep_has_ended(end_time, now):
            endings.append(_Ending(end_time, name))
    return min(endings, key=lambda ending: ending.time, default=None)


def _end(draft: Draft, name: StepName, signal: bytes | None) -> None:
    wait = _intent(draft, name)
    if signal is None and signal_of(name):
        wait = draft.move(wait, IntentMove.TIME_OUT)
    else:
        wait = draft.move(wait, IntentMove.COMPLETE, response=signal)
    change_state(draft, waits=tuple(other for other in state_of(draft).waits if other != name))
    number_outcome(draft, wait)


def store_signal(draft: Draft, signal: Signal) -> bool:
    """Give a signal to its wait, or queue it. Return False if it equals an earlier one.

    Raises:
        CommandRefusedError: The saga has ended, rolls back or is full.
    """
    saga = draft.saga
    assert isinstance(saga.plan, FunctionPlan)
    declared = saga.plan.declared
    form = declared.by_name[signal.step].form
    assert isinstance(form, SignalPlan)

    earlier = [action.signal for action in draft.actions if signal_of(action.step) == signal.step]
    payloads = [payload for payload in earlier if payload is not None]
    if any(form.is_repeat(payload, signal.payload) for payload in payloads):
        return False
    if saga.state is not RUNNING or saga.abort_requested or client_driven.session_of(draft).committing:
        state = "ending" if saga.state is RUNNING else saga.state
        raise CommandRefusedError(Refusal.SIGNAL_NOT_EXPECTED, f"saga {saga.id} is {state} and takes no more signals")

    arrival_time = signal.arrival_time or draft.at.now
    waits = [name for name in state_of(draft).waits if signal_of(name) == signal.step]
    # A wait that was over before this signal arrived must end first, so the signal then joins the queue.
    if waits and is_suspended(draft) and _first_ending(draft, arrival_time) is None:
        _end(draft, waits[0], signal.payload)
        return True

    require_room(draft, len(_queue(draft)))
    name = queued_step(signal.step, len(payloads) + 1)
    client_driven.append(draft, AddedStep(name=name, role=StepRole.QUEUED_SIGNAL, template=declared))
    queued = new_intent(draft, draft.plan.by_name[name], ACTION, IntentState.QUEUED)
    draft.put(queued, response=signal.payload, created_time=arrival_time)
    return True


def _queue(draft: Draft) -> list[Intent]:
    """Return the signals that no wait has taken, oldest first."""
    return [intent for intent in draft.intents if intent.state is IntentState.QUEUED]


def _intent(draft: Draft, name: StepName) -> Intent:
    return action_of(draft, draft.plan.by_name[name])
