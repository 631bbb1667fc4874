"""Recognizes the situations in which two releases are known to differ.

Most look at the attempts that a program really made, so that a known change excuses as few programs as possible.
"""

from collections import Counter

from tests.verification.plain_asyncio.programs import READS

UNKNOWN_FAULTS = ("lost_request", "lost_reply", "hang")
REFUSALS = ("ALREADY_EXISTS", "FAILED_PRECONDITION", "NOT_FOUND")


def believes_stale_answer(comparison):
    calls = comparison.after.attempts_by_call("compensation").values()
    return any(len(attempts) > 1 and attempts[-1].fault == "stale" for attempts in calls)


def has_large_crowd(comparison):
    return comparison.program.crowd_size > 100


def waits_for_read(comparison):
    return has_read_during_rollback(comparison.program, comparison.after)


def has_read_during_rollback(program, observed):
    return any(
        attempts[-1].end_s > observed.rollback_times_s[saga_id]
        for (saga_id, _), attempts in reads_of(program, observed).items()
        if saga_id in observed.rollback_times_s
    )


def reads_of(program, observed):
    names = {node.name for node in program.nodes if node.kind in READS}
    calls = observed.attempts_by_call("action")
    return {(saga_id, step): attempts for (saga_id, step), attempts in calls.items() if step in names}


def tried_child_lost_reply(comparison):
    """Whether a step that accepts `ALREADY_EXISTS` had an unknown attempt, in a child whose failure is handled."""
    children = [node.saga for node in comparison.program.nodes if node.saga and node.kind == "try_call"]
    named = {node.name for child in children for node in child.nodes if "named" in (node.options or ())}
    return any(attempt.step in named and attempt.fault in UNKNOWN_FAULTS for attempt in comparison.after.attempts)


def steps_without_guarantee(program):
    return {node.name for node in program.nodes if "no_guarantee" in (node.options or ())}


def has_step_without_guarantee(comparison):
    return bool(steps_without_guarantee(comparison.program))


def repeated_call_without_guarantee(comparison):
    """Whether the earlier release made more attempts at a step with `Guarantee.NONE` than the later one."""
    names = steps_without_guarantee(comparison.program)
    before = Counter((each.step, each.direction) for each in comparison.before.attempts if each.step in names)
    after = Counter((each.step, each.direction) for each in comparison.after.attempts if each.step in names)
    return any(0 < count < before[call] for call, count in after.items())


def cancels_call_past_the_pivot(comparison):
    return any("[cancelled-effect]" in report for report in comparison.after.reports)


def leaves_failure_unread(comparison):
    return any("[unread-failure]" in report for report in comparison.after.reports)


def withdrew_reminder(comparison):
    """Whether the earlier release warned that it had withdrawn a step with `compensation=False`."""
    reminders = [f"'{node.step}'" for node in comparison.program.nodes if node.kind == "reminder"]
    withdrawals = [report for report in comparison.before.reports if "[withdrawn-call]" in report]
    return any(name in report for name in reminders for report in withdrawals)


def compensated_after_refusal(comparison):
    """Whether only the earlier release compensated a step that had a refused attempt."""
    before = comparison.before.attempts_by_call("compensation")
    after = comparison.after.attempts_by_call("compensation")
    actions = comparison.after.attempts_by_call("action")
    refused = {call for call, attempts in actions.items() if any(each.status_code in REFUSALS for each in attempts)}
    return comparison.after.needs_operator and any(call in before and call not in after for call in refused)


def called_unproven_child(comparison):
    """Whether an unproven saga has rolled back together with a child that was not tried."""
    has_child = any(node.saga and node.kind != "try_call" for node in comparison.program.nodes)
    rolled_back = set(comparison.after.rollback_times_s)
    return has_child and comparison.after.unproven and rolled_back > {"program"}


def warned_of_wait_past_the_pivot(comparison):
    texts = ("began a call although its wait", "when the earlier wait")
    return any(text in report for report in comparison.before.reports for text in texts)


def compensated_after_window(comparison):
    """Whether only the earlier release went on compensating a step that has an idempotency window and no response."""
    names = {node.name for node in comparison.program.nodes if "idempotency_window" in (node.options or ())}
    before = comparison.before.attempts_by_call("compensation")
    after = comparison.after.attempts_by_call("compensation")
    actions = comparison.after.attempts_by_call("action")
    unanswered = [call for call, attempts in actions.items() if all(each.status_code != "OK" for each in attempts)]
    stopped = (call for call in unanswered if len(after.get(call, ())) < len(before.get(call, ())))
    return comparison.after.needs_operator and any(step in names for _, step in stopped)
