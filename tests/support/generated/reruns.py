"""The oracle's rules between a saga and its rerun, from docs/reference/operations.md.

A rerun is first judged as a saga of its own, with the original's steps and tenant. These rules are added:

* `rerun-unsafe`: a request or a dry run was accepted for a saga that may not run again.
* `rerun-refused`: a settled saga that may run again was refused.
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
        if not (problem or causes.can_purge):
            yield "rerun-refused", "it rolled back with proof, and has no work left"
        return
    may_lose_reply = causes.is_interrupted
    if evidence.rerun_starts > 1 or not (evidence.rerun_starts or may_lose_reply):
        yield "false-reply", f"{evidence.rerun_starts} requests were told that they had started the rerun"
    began_s = min((row.time_s for row in rerun.calls()), default=math.inf)
    if began_s < original.last_effect_s():
        yield "rerun-overlaps", f"its rerun began at {began_s:.3f} s, before its own work had ended"


def may_abort_rerun(evidence):
    """An abort of the original reaches the rerun, unless it was answered before the rerun was requested."""
    return any(abort.accepted and abort.answered_s >= evidence.rerun.saga.start_s for abort in evidence.aborts)


def _problem(evidence):
    """Return why a saga may never run again, or ""."""
    forms = {step.form for step in evidence.saga.all_steps()}
    problems = {
        "it is client-driven": evidence.saga.runs,
        "it committed": evidence.committed,
        "it is unproven": evidence.summary.unproven,
        "its family has an undo_only step": "undo_only" in forms,
        "its family waits for a signal": "wait_for" in forms,
    }
    return next((problem for problem, applies in problems.items() if applies), "")
