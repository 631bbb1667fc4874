"""Tells an operator of a wait for a signal that the saga's timeout would cut short.

A partner sends a date beyond the timeout. The function must go on waiting, because the partner may correct it. But
without a correction the saga rolls back weeks later, so it has a dead letter meanwhile.
"""

from amends_coordinator.core import guards, session_rules
from amends_coordinator.core.draft import Draft
from amends_coordinator.core.launches import action_named, is_suspended, state_of
from amends_coordinator.core.model.growing_saga import StepRole, signal_of
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.states import DeadLetterReason

WAIT_TOO_LONG = "WAIT_TOO_LONG"
"""The `error_reason` of that dead letter. Its reason is `TIMED_OUT`, which blocks no call."""


def watch(draft: Draft) -> None:
    """Open or close the dead letter. A run changes nothing, so a loop that keeps its deadline keeps one letter."""
    may_time_out = guards.abort_applies(draft.saga)
    if may_time_out and not is_suspended(draft):
        return

    waits = [action_named(draft, name) for name in state_of(draft).waits] if may_time_out else []
    too_long = next((wait for wait in waits if _is_too_long(draft, wait)), None)
    letters = [letter for letter in draft.dead_letters if letter.error_reason == WAIT_TOO_LONG]
    if too_long is None:
        for letter in filter(guards.letter_is_open, letters):
            draft.close_dead_letter(letter)
        return

    # A listener may have a far deadline beside steps or a short sleep. Its function will probably reach its pivot.
    end_times = (wait.wait_end_time for wait in waits if wait.wait_end_time)
    goes_on = min(end_times) < draft.saga.deadline_time or session_rules.unsettled_steps(draft)
    # An operator who has closed the dead letter knows of this wait.
    is_known = any(letter.closed_time is None or letter.closed_time >= too_long.created_time for letter in letters)
    if not (goes_on or is_known):
        message = f"the saga's timeout would cut short its wait for the signal {signal_of(too_long.step)}"
        draft.open_dead_letter(None, None, DeadLetterReason.TIMED_OUT, message, error_reason=WAIT_TOO_LONG)


def _is_too_long(draft: Draft, wait: Intent) -> bool:
    """A `timeout` counts only if it is as long as the saga's. Any loop of shorter waits would count in the end."""
    step = session_rules.plan_of(draft).added[wait.step]
    is_whole = step.role is StepRole.SIGNAL and step.wait_us >= draft.plan.timeout_us
    return (is_whole or step.role is StepRole.SIGNAL_UNTIL) and (wait.wait_end_time or 0) >= draft.saga.deadline_time
