"""Checks the pieces of work of a saga's long steps.

* `overlap`: a handler that kept reporting did a piece after its retry or a compensation had begun.
* `piece-left`: a rollback is proven, but a piece remains or has followed it.
* `piece-missing`: a step took effect without all of its pieces.
* `piece-repeated`: a retry went back further than a checkpoint may lag.
"""

from tests.support.generated.evidence import BY_HAND, WOKE

LAG_COUNT = 2
"""A retry repeats the piece that was cut off, and at most one whose report its node had not fetched yet."""


def check_pieces(evidence, rows, causes):
    """Yield (rule, message) pairs. `rows` are all those of the saga."""
    for step in evidence.saga.steps:
        for name in step.names if step.has_pieces else ():
            own = [row for row in rows if row.step == name]
            yield from _check_completeness(step, name, own)
            if f"resolve:{name}" not in evidence.accepted:
                yield from _check_rollback(evidence, step, name, own)
            if not causes.can_detach_handler(step):
                yield from _check_overlaps(name, own, rows)
                yield from _check_resumption(name, own, causes)


def _pieces(rows):
    return [row for row in rows if row.kind == "piece"]


def _check_completeness(step, name, rows):
    numbers = {int(row.ticket) for row in _pieces(rows)}
    has_effect = any(row.kind == "do" and row.detail != BY_HAND for row in rows)
    if has_effect and numbers != set(range(step.polls)):
        yield "piece-missing", f"step {name} took effect with the pieces {sorted(numbers)} of {step.polls}"


def _check_rollback(evidence, step, name, rows):
    """S4. A step without a compensation keeps its pieces, but it must not add one later."""
    summary = evidence.summary
    if summary.state != "COMPENSATED" or summary.unproven or step.form not in ("step", "read_only"):
        return
    cleared_s = max((row.time_s for row in rows if row.kind == "cleared"), default=0)
    end_s = cleared_s if step.form == "step" else summary.ended_at_s
    if left := [row for row in _pieces(rows) if row.time_s > end_s]:
        yield "piece-left", f"the rollback is proven, but step {name} did a piece at {left[0].time_s:.3f} s"


def _check_overlaps(name, own, rows):
    """S2 and S5. Only a handler that has hung is excused."""
    calls = [row for row in rows if row.kind == "seen" and row.detail != "block"]
    for piece in (row for row in _pieces(own) if row.detail != WOKE):
        for call in (row for row in calls if row.time_s < piece.time_s):
            direction, attempt = call.detail.split()
            is_retry = (call.step, direction) == (name, "action") and int(attempt) > int(piece.detail)
            if is_retry or direction == "compensation":
                yield "overlap", f"attempt {piece.detail} of step {name} worked after {call.step} got {call.detail}"
                return


def _check_resumption(name, rows, causes):
    """An interruption may lose the reports that its node had not written."""
    done_count = 0
    for piece in (row for row in _pieces(rows) if row.detail != WOKE and not causes.is_interrupted):
        number = int(piece.ticket)
        if number < done_count - LAG_COUNT:
            yield "piece-repeated", f"step {name} went back to piece {number} after {done_count} pieces"
            return
        done_count = max(done_count, number + 1)
