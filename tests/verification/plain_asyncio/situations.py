"""Recognizes the situations in which two releases are known to differ.

Most look at the attempts that a program really made, so that a known change excuses as few programs as possible.
"""

from tests.verification.plain_asyncio.programs import READS

UNKNOWN_FAULTS = ("lost_request", "lost_reply", "hang")
REJECTION_CODES = ("FAILED_PRECONDITION", "NOT_FOUND")


def met_refused_connection(comparison):
    return any(attempt.fault == "refused_connection" for attempt in comparison.before.attempts)


def asks_again_after_not_found(comparison):
    """Whether a compensation used to end with a retry's `NOT_FOUND`, and now has more attempts."""
    later_calls = comparison.after.attempts_by_call("compensation")
    return any(
        attempts[-1].status_code == "NOT_FOUND" and 1 < len(attempts) < len(later_calls.get(call, ()))
        for call, attempts in comparison.before.attempts_by_call("compensation").items()
    )


def believes_stale_answer(comparison):
    calls = comparison.after.attempts_by_call("compensation").values()
    return any(len(attempts) > 1 and attempts[-1].fault == "stale" for attempts in calls)


def has_large_crowd(comparison):
    return comparison.program.crowd_size > 100


def function_waited_for_read(comparison):
    return not comparison.program.is_declared and has_read_during_rollback(comparison.program, comparison.before)


def waits_for_read(comparison):
    return has_read_during_rollback(comparison.program, comparison.after)


def has_read_during_rollback(program, observed):
    return any(
        attempts[-1].end_s > observed.rollback_times_s[saga_id]
        for (saga_id, _), attempts in reads_of(program, observed).items()
        if saga_id in observed.rollback_times_s
    )


def function_retried_rejected_read(comparison):
    """Whether a read used to be retried after a rejection, and now has fewer attempts."""
    later_reads = reads_of(comparison.program, comparison.after)
    return not comparison.program.is_declared and any(
        later_reads[call][-1].status_code in REJECTION_CODES and len(later_reads[call]) < len(attempts)
        for call, attempts in reads_of(comparison.program, comparison.before).items()
        if call in later_reads
    )


def warns_of_further_overtaken_waits(comparison):
    """Whether the program had that warning already, and every added warning is another of its kind."""
    before = comparison.before.reports
    after = comparison.after.reports
    old_count, new_count = (sum("although its wait" in report for report in reports) for reports in (before, after))
    return old_count > 0 and new_count - old_count == len(after) - len(before)


def reads_of(program, observed):
    names = {node.name for node in program.nodes if node.kind in READS}
    calls = observed.attempts_by_call("action")
    return {(saga_id, step): attempts for (saga_id, step), attempts in calls.items() if step in names}


def tried_child_lost_reply(comparison):
    """Whether a step that accepts `ALREADY_EXISTS` had an unknown attempt, in a child whose failure is handled."""
    children = [node.saga for node in comparison.program.nodes if node.saga and node.kind == "try_call"]
    named = {node.name for child in children for node in child.nodes if "named" in (node.options or ())}
    return any(attempt.step in named and attempt.fault in UNKNOWN_FAULTS for attempt in comparison.after.attempts)
