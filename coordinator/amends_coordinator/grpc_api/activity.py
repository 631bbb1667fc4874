"""Says in a few words what a listed saga is doing."""

from collections.abc import Mapping, Sequence

from amends._protocol.saga_functions import signal_of
from amends._text.formats import shown_key
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.ids import SagaId, StepName, declared_name
from amends_coordinator.core.model.saga import Intent, Saga
from amends_coordinator.core.model.states import RUNNING, Direction, IntentState, Outcome
from amends_coordinator.core.retries.call_status import is_retried

_ROLES = {Direction.ACTION: "", Direction.COMPENSATION: "the compensation of ", Direction.LOOKUP: "the lookup of "}


def activity(
    saga: Saga, open_intents: Sequence[Intent], keys: Mapping[tuple[SagaId, StepName], str] = frozendict()
) -> str:
    """Return `Saga.activity`. The first item of a fan-out stands for the others."""
    if saga.is_stopped and saga.state is RUNNING:  # Its function is parked too, but needs no operator of its own.
        return "undoing steps for a retry" if saga.is_rewinding else "stopped"

    subjects_by_verb: dict[str, list[str]] = {}
    described: set[str] = set()
    for intent in open_intents:
        step = "its function" if intent.step == LAUNCH else declared_name(intent.step)
        verb = _verb(saga, intent)
        if not verb or step in described:
            continue

        described.add(step)
        subject = _ROLES[intent.direction] + (signal_of(step) or step)
        if key := keys.get((saga.id, intent.step)):
            subject += f" (key {shown_key(key)})"
        if verb == "retrying" and intent.step != LAUNCH:  # A launch also has an attempt for each healthy run.
            subject += f", attempt {intent.attempt}"
        subjects_by_verb.setdefault(verb, []).append(subject)

    if subjects_by_verb or saga.state is not RUNNING:
        return "; ".join(f"{verb} {' and '.join(subjects)}" for verb, subjects in subjects_by_verb.items())
    if saga.is_opened:
        return "waiting for its client"
    return "running its function" if saga.plan.is_function and open_intents else ""


def last_error(open_intents: Sequence[Intent]) -> str:
    """Return `Saga.last_error`."""
    for intent in open_intents:
        if (is_retried(intent) and not intent.was_held) or intent.state is IntentState.PARKED or intent.child_problem:
            return intent.last_error or intent.last_code
    return ""


def _verb(saga: Saga, intent: Intent) -> str:
    if intent.state is IntentState.PARKED:
        return "waiting for an operator at"
    if intent.state is IntentState.WAITING:
        return _wait_verb(saga, intent)
    if is_retried(intent) and intent.attempt and not intent.was_held:
        return "retrying"
    has_succeeded = any(attempt.outcome is Outcome.SUCCEEDED for attempt in intent.attempts)
    if intent.is_polling or (has_succeeded and intent.step != LAUNCH):
        return "polling"
    return "running" if intent.in_flight else "waiting to run"


def _wait_verb(saga: Saga, intent: Intent) -> str:
    """Return "" for a launch or a fan-out, which only waits for other intents."""
    plan = saga.plan
    if intent.step == LAUNCH or intent.step in plan.fan_outs:
        return ""
    if intent.is_child:
        return "waiting for a child saga at"
    # A list does not load the steps that a function has added.
    is_sleep = not signal_of(intent.step) if plan.is_function else intent.step in plan.sleeps
    return "sleeping at" if is_sleep else "waiting for"
