"""Judges a restore by its files and its journal. It trusts the coordinator only for the saga's result."""

from itertools import pairwise

from amends import Committed, Compensated
from tests.support.restores.instance import HEARTBEAT_S


def audit_restore(instance, result):
    """Return a sentence for each violation."""
    return [*overlap_problems(instance.events()), *result_problems(instance, result)]


def overlap_problems(events):
    """Yield each attempt that worked after a later attempt (S2) or the deletion (S5) had begun.

    Nobody waits for an attempt that is silent for a heartbeat. It may finish its chunk, and must stop after that.
    """
    for attempt in sorted({event.attempt for event in events if event.kind == "begin"}):
        own_events = [event for event in events if event.attempt == attempt]
        was_silent = any(later.time_s - earlier.time_s > HEARTBEAT_S for earlier, later in pairwise(own_events))

        successors = (index for index, event in enumerate(events) if event.kind == "delete" or event.attempt > attempt)
        overtaken_index = next(successors, len(events))
        late_kinds = [event.kind for event in events[overtaken_index:] if event.attempt == attempt]

        if late_kinds.count("chunk") > 1 or (late_kinds and not was_silent):
            yield f"S2, S5: attempt {attempt} went on with {late_kinds} after {events[overtaken_index]}"


def result_problems(instance, result):
    """Yield what contradicts the saga's result. Only an unproven rollback may leave files behind."""
    chunks = instance.stored_chunks()
    is_deleted = bool(instance.events("delete"))

    if isinstance(result, Committed):
        missing_chunks = sorted(set(range(instance.order.chunk_count)) - set(chunks or ()))
        if missing_chunks or is_deleted:
            yield f"S3: the saga has committed, with missing_chunks={missing_chunks[:10]} and is_deleted={is_deleted}"
    elif not isinstance(result, Compensated):
        yield f"S12: the saga has ended with {result!r}"
    elif instance.events("create") and not is_deleted:
        yield "S4: the saga is compensated, but its instance was never deleted"
    elif chunks is not None and not result.unproven:
        yield f"S4: the rollback is proven, but the instance exists with the chunks {chunks[:10]}"
