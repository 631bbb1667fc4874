"""Runs readable transcripts of events and decisions against the core.

A line at the margin is an event, the indented lines below it are the whole decision:

    start
      call reserve action #1
    reserve OK
      reserve action SUCCEEDED
      saga COMMITTED

Events are `start`, `wake` (at the due time), `adopt`, `executor fails`, `binding of STEP DIRECTION fails`, and answers:
a step, the direction if it isn't its action, `#n` if it isn't the newest attempt, then `OK`, a gRPC code, `garbage` or
`not sent`, then perhaps `sealed`, `final`, `executed=no`, `abort=WORD`, `reason=WORD` or `retry_in=SECONDS`. Operators
`abort`, `terminate`, `run now`, and act on the newest dead letter of a call (or of the `saga`): `retry reserve action`,
with `forced` optional, `ask reserve action`, `resolve reserve action HAPPENED`, with `response=WORD` optional.
`run now failed calls` sets `failed_calls_only`.

The answer of a call that is a saga is `id in use`, `invalid input`, or `child` and one of `CHILD_STATES`, then perhaps
`unproven` or `purged`. With `report` in place of `child`, the child sends it, and `from=ID` names another child.
`delivered` confirms all that the saga owes.

A long step `reports`, then perhaps `checkpoint=WORD`, `heartbeat=SECONDS` or `early_stop=SECONDS`. An answer with
`reported` carries such a report too. `adopt lease_left=SECONDS` says what is left of the first node's lease.

A second passes before each event; `[12s]` before it says when it happens instead.
"""

import dataclasses
import re
import textwrap
from collections.abc import Iterator

from msgspec.structs import replace

from amends_coordinator.core import children
from amends_coordinator.core.abort import abort_failure, accept_abort
from amends_coordinator.core.decide import decide
from amends_coordinator.core.index.view import SagaView
from amends_coordinator.core.model.answer import EXECUTED_TRAILER, SEALED_TRAILER, AttemptResult, classify
from amends_coordinator.core.model.commands import (
    ChildReport,
    Command,
    CommandRefusedError,
    ReportChildren,
    RequestLookup,
    ResolveDeadLetter,
    RetryDeadLetter,
    RetrySaga,
    Terminate,
)
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.events import (
    Adopted,
    AttemptEnded,
    BindingFailed,
    Delivered,
    Event,
    ExecutorFailed,
    Reported,
    Started,
    Woken,
)
from amends_coordinator.core.model.ids import DeadLetterId, NodeId, SagaId, StepName
from amends_coordinator.core.model.instructions import (
    DIRECTION_OF,
    CallAction,
    CallCompensation,
    CallLookup,
    CancelCall,
    Deliver,
    IgnoreLateAnswer,
)
from amends_coordinator.core.model.links import ChildFacts
from amends_coordinator.core.model.reports import Progress
from amends_coordinator.core.model.saga import DeadLetter, Intent, Saga
from amends_coordinator.core.model.states import Direction, Outcome, Resolution
from amends_coordinator.core.operations.command_rules import decide_command
from tests.support.core.sagas import SECOND, at

WHEN = re.compile(r"\[([\d.]+)s\] (.*)")
BINDING = re.compile(r"binding of (\w+) (\w+) fails")
ANSWER = re.compile(
    r"(?P<step>[\w.]+)(?: (?P<direction>action|lookup|compensation))?(?: #(?P<attempt>\d+))? (?P<said>.+)"
)
COMMAND = re.compile(r"(?P<verb>retry|ask|resolve) (?:saga|(?P<step>\w+) (?P<direction>\w+))(?P<rest>.*)")
ACTOR = "rosa"
CHILD_STATES = {
    "runs": AttemptResult(outcome=Outcome.UNKNOWN),
    "cannot abort": AttemptResult(outcome=Outcome.UNKNOWN),
    "needs an operator": AttemptResult(outcome=Outcome.UNKNOWN, message="the child needs an operator"),
    "COMMITTED": AttemptResult(outcome=Outcome.SUCCEEDED, status_code="OK", response=b"output"),
    "COMPENSATED": AttemptResult(outcome=Outcome.REJECTED_SEALED, status_code="NOT_FOUND", reason="NO_CARRIER"),
}
CHILD = re.compile(rf"(?:child|report) ({'|'.join(CHILD_STATES)})( unproven)?( purged)?(?: from=(.+))?")
WITHOUT_STATUS = {
    "not sent": AttemptResult(outcome=Outcome.NOT_SENT, message="no connection"),
    "id in use": AttemptResult(outcome=Outcome.REJECTED, message="an unrelated saga has the id"),
    "invalid input": AttemptResult(outcome=Outcome.REJECTED_SEALED, reason="INVALID_INPUT"),
}


def play(saga: Saga, story: str) -> Saga:
    """Replay a transcript, assert that the decisions match, and return the final saga."""
    expected = [line for line in textwrap.dedent(story).splitlines() if line.strip()]
    actual: list[str] = []
    now_s = -1.0
    for line in expected:
        if line.startswith(" "):
            continue

        when = WHEN.fullmatch(line)
        now_s = float(when[1]) if when else now_s + 1
        text = when[2] if when else line
        actual.append(line)

        if text == "abort":
            saga, words = _abort(saga, now_s)
        elif (command := _command(saga, text, now_s)) is not None:
            saga, words = _run_command(saga, command)
        else:
            event, now_s = _event(saga, text, now_s)
            before = repr(saga)
            decision = decide(saga, event)
            assert repr(saga) == before, "decide changed its input"
            words = [*_decided(saga, decision)]
            saga = decision.saga
        actual += [f"  {word}" for word in words]

    assert actual == expected, "\n".join(("actual transcript:", *actual))
    return saga


def _abort(saga: Saga, now_s: float) -> tuple[Saga, list[str]]:
    aborted = accept_abort(saga, abort_failure("changed my mind", at(now_s).now))
    if aborted is None:
        return saga, ["refused: PAST_POINT_OF_NO_RETURN"]
    return aborted, ["accepted" if aborted is not saga else "accepted, nothing changes"]


def _command(saga: Saga, text: str, now_s: float) -> Command | None:
    if text in ("run now", "run now failed calls"):
        return RetrySaga(at=at(now_s), failed_calls_only=text != "run now")
    if text == "terminate":
        return Terminate(at=at(now_s), reason="enough")
    if " report " in text:
        sent = _answered(saga, text, now_s)
        return ReportChildren(at=sent.at, reports=(ChildReport(sent.step, sent.direction, sent.answer),))
    return _letter_command(saga, text, now_s)


def _letter_command(saga: Saga, text: str, now_s: float) -> Command | None:
    found = COMMAND.fullmatch(text)
    if found is None:
        return None

    letter = _newest_letter(saga, found["step"], found["direction"])
    match found["verb"]:
        case "retry":
            return RetryDeadLetter(at=at(now_s), letter=letter, forced="forced" in found["rest"])
        case "ask":
            return RequestLookup(at=at(now_s), letter=letter)
        case _:
            resolution, _, response = found["rest"].strip().partition(" response=")
            return ResolveDeadLetter(
                at=at(now_s),
                letter=letter,
                resolution=Resolution[resolution],
                actor=ACTOR,
                response=response.encode() or None,
            )


def _newest_letter(saga: Saga, step: str | None, direction: str | None) -> DeadLetterId:
    where = (None, None) if direction is None else (step, Direction[direction.upper()])
    letters: list[DeadLetter] = [each for each in saga.dead_letters if (each.step, each.direction) == where]
    return letters[-1].id if letters else DeadLetterId("there is none")


def _run_command(saga: Saga, command: Command) -> tuple[Saga, list[str]]:
    try:
        decision = decide_command(saga, command)
    except CommandRefusedError as error:
        return saga, [f"refused: {error.refusal.name}"]
    return decision.saga, [*_decided(saga, decision)]


def _event(saga: Saga, line: str, now_s: float) -> tuple[Event, float]:
    if line in ("start", "delivered"):
        return Started(at(now_s)) if line == "start" else _delivered(saga, now_s), now_s
    if line == "executor fails":
        return ExecutorFailed(at(now_s), "a fault of the coordinator's own"), now_s
    if line.split()[0] == "adopt":
        return _adopted(line, now_s), now_s
    if line == "wake":
        assert saga.due_time is not None, "nothing is due"
        due_s = max(now_s, saga.due_time / SECOND)
        return Woken(at(due_s)), due_s
    if binding := BINDING.fullmatch(line):
        return BindingFailed(at(now_s), StepName(binding[1]), Direction[binding[2].upper()], "no such field"), now_s
    return _reported(saga, line, now_s) if "reports" in line.split() else _answered(saga, line, now_s), now_s


def _adopted(line: str, now_s: float) -> Adopted:
    _, _, left_s = line.partition(" lease_left=")
    lease_left_us = {NodeId("node-1"): int(left_s) * SECOND} if left_s else {}
    return Adopted(at(now_s, node="node-2"), lease_left_us=lease_left_us)


def _reported(saga: Saga, line: str, now_s: float) -> Reported:
    name, _, *words = line.split()
    action = saga.intent(StepName(name), Direction.ACTION)
    assert action is not None, f"{name} has not begun"
    return Reported(at(now_s), *action.key, action.attempt, _progress(_options(words)))


def _progress(options: dict[str, str]) -> Progress:
    return Progress(
        checkpoint=options.get("checkpoint", ""),
        heartbeat_us=int(options.get("heartbeat", 0)) * SECOND,
        early_stop_us=int(options.get("early_stop", 0)) * SECOND,
    )


def _options(words: list[str]) -> dict[str, str]:
    return {name: value for name, _, value in (word.partition("=") for word in words)}


def _delivered(saga: Saga, now_s: float) -> Delivered:
    assert saga.links is not None, "the saga has nobody to deliver to"
    links = replace(saga.links, reported=children.status(SagaView(saga)), notified=len(saga.dead_letters))
    return Delivered(at(now_s), links)


def _answered(saga: Saga, line: str, now_s: float) -> AttemptEnded:
    found = ANSWER.fullmatch(line)
    assert found is not None, f"no event: {line}"
    name = StepName(found["step"])
    direction = Direction[(found["direction"] or "action").upper()]
    intent = saga.intent(name, direction)
    newest = intent.attempt if intent is not None else 1
    said = CHILD.fullmatch(found["said"])
    result = answer(found["said"]) if said is None or intent is None else _child_result(intent, *said.groups())
    return AttemptEnded(at(now_s), name, direction, int(found["attempt"] or newest), result)


def _child_result(
    call: Intent, state: str, unproven: str | None, purged: str | None, sender: str | None
) -> AttemptResult:
    facts = ChildFacts(id=SagaId(sender or call.child_id), unproven=bool(unproven), may_abort=state == "runs")
    result = dataclasses.replace(CHILD_STATES[state], child=facts)
    return dataclasses.replace(result, response=b"") if purged else result


def answer(text: str) -> AttemptResult:
    """Parse a status code and its options."""
    if text in WITHOUT_STATUS:
        return WITHOUT_STATUS[text]

    code, *rest = text.split()
    extras = _options(rest)
    trailers = {SEALED_TRAILER: "1" if "sealed" in extras else "", EXECUTED_TRAILER: extras.get("executed", "")}
    status_code = "OK" if code == "garbage" else code
    outcome = classify(status_code, trailers, parses=code != "garbage")

    return AttemptResult(
        outcome=outcome,
        status_code=status_code,
        message="" if code == "OK" else f"it said {code}",
        reason=extras.get("reason", ""),
        response=b"done" if code == "OK" else None,
        sealed="sealed" in extras,
        is_final="final" in extras,
        abort_reason=extras.get("abort"),
        retry_delay_us=int(extras["retry_in"]) * SECOND if "retry_in" in extras else None,
        progress=_progress(extras) if "reported" in extras else None,
    )


def _decided(before: Saga, decision: Decision) -> Iterator[str]:
    """Render a decision: rows, saga, dead letters, calls."""
    after = decision.saga
    for intent in decision.records.intents:
        yield from _row(before.intent(*intent.key), intent)

    if after.point_of_no_return_passed is not before.point_of_no_return_passed:
        yield f"point of no return {'passed' if after.point_of_no_return_passed else 'cleared'}"
    if after.state is not before.state:
        yield f"saga {after.state}" + _why(before, after)
    if after.unproven and not before.unproven:
        yield "unproven: " + ", ".join(" of ".join(filter(None, record)) for record in after.links.assumptions)

    for letter in decision.records.dead_letters:
        where = f"{letter.step} {str(letter.direction).lower()}" if letter.step else "saga"
        yield f"dead letter{' closed' if letter.closed_time is not None else ''}: {where} {letter.reason}"
    yield from _done(decision)


def _done(decision: Decision) -> Iterator[str]:
    late = False
    for instruction in decision.instructions:
        match instruction:
            case CallAction() | CallCompensation() | CallLookup():
                direction = DIRECTION_OF[type(instruction)]
                call = decision.saga.intent(instruction.step, direction)
                target = f" to {call.child_id}" if call is not None and call.is_child else ""
                yield f"call {instruction.step} {direction.lower()} #{instruction.attempt}{target}"
            case Deliver():
                yield "deliver"
            case CancelCall():
                yield f"cancel {instruction.step} {instruction.direction.lower()}"
            case IgnoreLateAnswer():
                late = True
                yield "late answer dropped"
            case _:
                pass

    if not decision.changed and not late:
        yield "nothing"


def _row(before: Intent | None, intent: Intent) -> Iterator[str]:
    name = f"{intent.step} {intent.direction.lower()}"
    if before is not None and before.state is not intent.state:
        yield f"{name} {intent.state}"
    elif intent.next_attempt_time is not None and (before is None or not before.waiting):
        yield f"{name} waits until {intent.next_attempt_time / SECOND:g}s"
    elif intent.in_flight and intent.attempts[-1].end_time is not None:
        yield f"{name} is stopping"
    elif intent.progress is not None and before is not None and intent.progress != before.progress:
        yield f"{name} is at {intent.progress.checkpoint or 'its start'}"


def _why(before: Saga, after: Saga) -> str:
    if before.failure is None and after.failure is not None:
        return f", {after.failure.reason} of {after.failure.step or 'the saga'}"
    return ""
