"""Judges the trips by their service's rows, and by what their clients and operators were told.

* `missing-effect`, `duplicated`, `effect-left`: a commit has each effect once, and a rollback has none.
* `stale-effect`: an effect of a commit was made for an input or a ticket that a retry has replaced.
* `pivot-crossed`: the payment was repeated, or a booking changed after it.
* `undo-without-effect`, `repeated`: a booking was undone in vain, or ran more often than the retries said.
* `abort-ignored`, `healthy-rolled-back`, `unproven-without-cause`: the saga has not ended as it should.
"""

from collections import Counter, defaultdict

from amends import Committed, Compensated
from tests.support.generated.evidence import live_tickets
from tests.support.generated.oracle import Violation
from tests.support.generated.retries.actors import COUNTS
from tests.support.generated.retries.service import BOOKINGS, DECLINED, STEPS, Item


def judge_journeys(journeys, rows):
    by_saga = defaultdict(list)
    for row in rows:
        if row.kind in ("do", "undo"):
            by_saga[row.saga_id].append(row)

    return [
        Violation(rule, journey.saga_id, f"{message} ({journey.shape.name}, {journey.flawed_step}: {journey.flaw!r})")
        for journey in journeys
        for rule, message in _problems(journey, by_saga[journey.saga_id])
    ]


def count_journeys(journeys):
    counts = Counter(dict.fromkeys(COUNTS, 0))
    for journey in journeys:
        counts.update(journey.counts)
        counts["committed"] += isinstance(journey.end, Committed)
        counts["expired"] += isinstance(journey.end, Compensated) and not _was_decided(journey)
    return dict(counts)


def _was_decided(journey):
    return journey.is_aborted or journey.end.reason == DECLINED


def _problems(journey, rows):
    end = journey.end
    if end is None:
        yield "unfinished", f"it has the rows {_described(rows)}"
        return
    if not isinstance(end, Committed | Compensated):
        yield "client-error", repr(end)
        return

    yield from _history_problems(journey, rows)
    if end.unproven:
        yield "unproven-without-cause", "every step has a barrier"
    if isinstance(end, Committed):
        yield from _commit_problems(journey, rows)
        return

    if live := live_tickets(rows):
        yield "effect-left", f"it has rolled back, and {live} remain"
    if not (_was_decided(journey) or journey.shape.is_brief):
        yield "healthy-rolled-back", f"it has rolled back for {end.failure}"


def _history_problems(journey, rows):
    for step in BOOKINGS:
        kinds = [row.kind for row in rows if row.step == step]
        if kinds != (["do", "undo"] * len(kinds))[: len(kinds)]:
            rule = "duplicated" if kinds.count("do") > kinds.count("undo") else "undo-without-effect"
            yield rule, f"step {step} has the rows {kinds}"
        if kinds.count("do") > 1 + journey.repeated[step]:
            yield "repeated", f"step {step} has the rows {kinds} after {journey.repeated[step]} retries"

    steps = [row.step for row in rows]
    if "pay" in steps and steps[steps.index("pay") + 1 :] not in ([], ["ship"]):
        yield "pivot-crossed", f"it has the rows {_described(rows)}"


def _commit_problems(journey, rows):
    if journey.is_aborted:
        yield "abort-ignored", "it has committed after an accepted abort"

    live = live_tickets(rows)
    effects = {row.step: row for row in rows if row.kind == "do" and row.ticket in live}
    if len(live) != len(STEPS) or set(effects) != set(STEPS):
        yield "missing-effect" if set(effects) != set(STEPS) else "duplicated", f"it has committed with {live}"
        return

    for step, effect in effects.items():
        source = journey.shape.source_of(step)
        expected = f"{getattr(journey.trip, step, Item()).value} {effects[source].ticket if source else ''}"
        if effect.detail != expected:
            yield "stale-effect", f"step {step} was done for {effect.detail!r} instead of {expected!r}"


def _described(rows):
    return [f"{row.kind} {row.step}" for row in rows]
