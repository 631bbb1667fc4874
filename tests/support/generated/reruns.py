"""The oracle's rules between a saga and its rerun, from docs/reference/repairs.md.

A rerun is first judged as a saga of its own, with the original's steps and tenant. These rules are added:

* `rerun-unsafe`: a request or a dry run was accepted for a saga that may not run again.
* `rerun-refused`: a settled saga that may run again was refused, or a filter left it out although nobody aborted it.
* `rerun-unwanted`: a rerun committed after an accepted abort, and no operator had then asked for it by id (S15).
  Or a filter started one after that abort. A restore that loses writes may lose the abort, and is exempt.
* `rerun-overlaps`: a rerun made a call before the last effect or undo of its original.
* `false-reply`: not exactly one request was told that it had started the rerun.
"""

import math


def check_rerun(evidence, causes, original, rerun):
    """Yield (rule, message). `original` and `rerun` are the two oracles, and `rerun` is None if none started."""
    problem = _problem(evidence)
    if problem and "rerun" in evidence.accepted:
        yield "rerun-unsafe", f"a rerun was accepted, but {problem}"
    if rerun is None:
        if not (problem or causes.can_purge or _may_be_left_out(evidence)):
            yield "rerun-refused", "it may run again, and has no work left"
        return

    if not causes.loses_writes:
        yield from _check_wanted(evidence)

    may_lose_reply = causes.is_interrupted
    if evidence.rerun_starts > 1 or not (evidence.rerun_starts or may_lose_reply):
        yield "false-reply", f"{evidence.rerun_starts} requests were told that they had started the rerun"
    began_s = min((row.time_s for row in rerun.calls()), default=math.inf)
    if began_s < original.last_effect_s():
        yield "rerun-overlaps", f"its rerun began at {began_s:.3f} s, before its own work had ended"


def may_abort_rerun(evidence):
    """An abort of the original reaches the rerun, unless it came before the request for that rerun."""
    return any(abort.accepted and not _precedes(abort, evidence.rerun) for abort in evidence.aborts)


def _check_wanted(evidence):
    """A request by id overrides the aborts before it. The replies do not show the order of two that overlap."""
    rerun = evidence.rerun
    by_filter = evidence.saga.rerun_by_filter
    for abort in evidence.aborts:
        if not abort.accepted:
            continue
        if rerun.committed and (by_filter or _follows(abort, rerun)):
            yield "rerun-unwanted", f"its rerun committed, although the abort at {abort.sent_s:.3f} s was accepted"
        elif by_filter and _precedes(abort, rerun):
            yield "rerun-unwanted", f"a filter started its rerun after the abort at {abort.sent_s:.3f} s"


def _precedes(abort, rerun):
    """This and `_follows` compare both times, because a request may take no virtual time."""
    return abort.sent_s < rerun.saga.start_s and abort.answered_s <= rerun.saga.start_s


def _follows(abort, rerun):
    return abort.sent_s >= rerun.acknowledged_s and abort.answered_s > rerun.acknowledged_s


def _may_be_left_out(evidence):
    """A request by id is refused if an abort overtakes it, but the operator's next one is not."""
    return evidence.saga.rerun_by_filter and "abort" in evidence.accepted


def _problem(evidence):
    """Return why a saga may never run again, or ""."""
    forms = {step.form for step in evidence.saga.all_steps()}
    problems = {
        "it is client-driven": evidence.saga.runs,
        "it committed": evidence.committed,
        "it is unproven": evidence.summary.unproven and not evidence.saga.rerun_allows_unproven,
        "its family has an undo_only step": "undo_only" in forms,
        "its family waits for a signal": "wait_for" in forms,
    }
    return next((problem for problem, applies in problems.items() if applies), "")
