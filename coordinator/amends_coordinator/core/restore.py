"""Resumes a saga that was paused after its ledger was restored from a backup.

The time between the backup and the release does not count against any timeout. Budgets need no correction, because they
are charged per attempt. Idempotency windows keep running, because participants expire keys by their own clocks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from amends_coordinator.core.client_driven import restart_idle_timeout
from amends_coordinator.core.draft import Draft
from amends_coordinator.core.model.ids import Instant

if TYPE_CHECKING:
    from amends_coordinator.core.model.decision import Decision
    from amends_coordinator.core.model.events import EventContext
    from amends_coordinator.core.model.saga import Saga


def resume_paused(saga: Saga, paused_time: Instant, at: EventContext) -> Decision:
    """Give each timer the time that it had left at `paused_time`. The saga becomes due, unless it needs an operator."""
    draft, lost_us = Draft(saga, at), max(0, at.now - paused_time)

    def moved(time: Instant) -> Instant:
        return Instant(min(at.now, time + lost_us))

    draft.change(deadline_time=Instant(saga.deadline_time + lost_us))
    restart_idle_timeout(draft)
    for intent in saga.intents:
        if intent.next_attempt_time is not None:
            # An operator's command may have set this time during the pause.
            waited_us = min(lost_us, max(0, at.now - intent.updated_time))
            draft.put(intent, next_attempt_time=Instant(intent.next_attempt_time + waited_us))
        elif intent.by_client and intent.in_flight:  # an effect's timers count from the times of its attempt
            *earlier, last = intent.attempts
            end_time = None if last.end_time is None else moved(last.end_time)
            draft.put(intent, attempts=(*earlier, replace(last, start_time=moved(last.start_time), end_time=end_time)))
    return draft.finished(None if saga.due_time is None else at.now)
