"""Compares what a saga function did, and what amends said about it, with the oracle."""

ABANDONED = "which still took effect"
CANCELLED = "[cancelled-effect]"
INTERRUPTING = "would abandon the steps after it"


def differences(expected, observed):
    """Yield a text for each difference."""
    yield from report_differences(expected, observed)
    if observed.result is None:  # The run has failed, and its error was one of the reports.
        return

    calls = {name: (seen_count, time_s) for name, seen_count, time_s in observed.calls}
    for name, seen_count, time_s, margin_s in expected.calls:
        if name in calls and (calls[name][0] != seen_count or abs(calls[name][1] - time_s) > margin_s):
            yield f"step {name} began at the outcome count and time {calls[name]}, not {(seen_count, time_s)}"
    yield from outcome_differences(expected, observed)


def outcome_differences(expected, observed):
    pairs = {
        "steps": [sorted(call[0] for call in each.calls) for each in (observed, expected)],
        "compensations": [sorted(observed.compensated), sorted(expected.compensated)],
        "result": [observed.result, expected.result],
    }
    return [f"{subject}: {got}, not {wanted}" for subject, (got, wanted) in pairs.items() if got != wanted]


def report_differences(expected, observed):
    """Each report must name a real mistake, and a saga that commits must report each kind of mistake."""
    mistakes = {
        ABANDONED: expected.abandoned,
        CANCELLED: expected.endangered,
        INTERRUPTING: expected.interrupting,
    }
    for report in observed.reports:
        if not any(text in report and f"'{name}" in report for text, names in mistakes.items() for name in names):
            yield f"false report: {report}"

    has_committed = isinstance(observed.result, list)
    for text, names in mistakes.items():
        if names and has_committed and not any(text in report for report in observed.reports):
            yield f"no report says {text!r} about {names}"
