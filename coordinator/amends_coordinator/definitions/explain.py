"""What a resolved definition means, step by step, in words: how it is undone, and what happens when nobody knows.

It reads the very plan that the core runs, so what is said here is what will happen.

Says in words what happens to a step when nobody knows whether its action happened, in the order in which it does.

The rules are the core's (`core.settle`); the words are those of docs/semantics.md.

Says in words where each field of a request comes from, written as in Python: "seat = hold.request.seat".

What a sound definition may well say, but its author should know: who will be needed, and where promises end."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict

from amends.v1 import annotations_pb2
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.states import Guarantee, OnUnknown, StepKind
from amends_coordinator.definitions.bindings.builders import source_of
from amends_coordinator.definitions.errors import Fault, clip
from amends_coordinator.definitions.plans import plan_of
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.protobuf.schema import Schema
from amends_coordinator.definitions.validation.durations import readable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from google.protobuf.descriptor import Descriptor
    from google.protobuf.descriptor_pool import DescriptorPool

    from amends.v1 import saga_definition_pb2 as pb
    from amends_coordinator.core.model.plan import CallPlan, Plan, StepPlan
    from amends_coordinator.core.model.states import FailurePolicy, StepKind
    from amends_coordinator.definitions.errors import Fault

PROMISES = {
    Guarantee.BARRIER: "once per key",
    Guarantee.KEY: "once per key",
    Guarantee.NONE: "a repeated call may double its effect",
}
PROMISES_WHEN_UNDONE = {
    Guarantee.BARRIER: "; an action that comes after its compensation is refused",
    Guarantee.KEY: "; an action that comes after its compensation stands",
    Guarantee.NONE: "; an action that comes after its compensation stands",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class CallOutlook:
    """One call of a step: its method, and where each field of its request comes from, as "target = origin"."""

    method: str
    fields: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class StepOutlook:
    """One step. `path` is where it stands in the definition; `key`, `participant` and `when_unknown` are sentences."""

    path: str
    name: str
    kind: StepKind
    after: tuple[str, ...]
    action: CallOutlook
    compensation: CallOutlook | None
    lookup: CallOutlook | None
    guarantee: Guarantee
    key: str
    participant: str
    when_unknown: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """A definition. `output` says where each field of its output comes from; `warnings` are what it may well say, and
    what its author should know.
    """

    name: str
    version: str
    input_type: str
    output_type: str
    output: tuple[str, ...]
    timeout: str
    failure_policy: FailurePolicy
    steps: tuple[StepOutlook, ...]
    on_compensated: tuple[StepOutlook, ...]
    warnings: tuple[Fault, ...]


def outlook_of(resolved: pb.SagaDefinition) -> Outlook:
    """What a definition means, as registration has resolved it.

    Raises:
        DescriptorError: it is not a resolved definition.
    """
    plan, schema = plan_of(resolved), Schema(resolved.descriptors)
    return Outlook(
        name=resolved.name,
        version=resolved.version,
        input_type=resolved.input_type,
        output_type=resolved.output_type,
        output=tuple(_output(resolved, schema)),
        timeout=readable(plan.timeout_us),
        failure_policy=plan.failure_policy,
        steps=tuple(_steps("steps", resolved.steps, plan, schema)),
        on_compensated=tuple(_steps("on_compensated", resolved.on_compensated, plan, schema)),
        warnings=tuple(advice_on(resolved, plan)),
    )


def _output(resolved: pb.SagaDefinition, schema: Schema) -> Iterator[str]:
    if resolved.output_type:
        yield from origins(resolved.output, schema.message(resolved.output_type), schema.pool)


def _steps(path: str, steps: Iterable[pb.Step], plan: Plan, schema: Schema) -> Iterator[StepOutlook]:
    for index, step in enumerate(steps):
        planned = plan.by_name[StepName(step.name)]
        yield StepOutlook(
            path=f"{path}[{index}]",
            name=step.name,
            kind=planned.kind,
            after=tuple(step.after),
            action=_call(step.action, schema),
            compensation=_call(step.compensation, schema) if step.HasField("compensation") else None,
            lookup=_call(step.lookup, schema) if step.HasField("lookup") else None,
            guarantee=planned.guarantee,
            key=_key(step, planned),
            participant=_participant(step),
            when_unknown=tuple(when_unknown(planned, plan)),
        )


def _call(call: pb.Call, schema: Schema) -> CallOutlook:
    target = schema.method(call.method).input_type
    return CallOutlook(method=call.method, fields=tuple(origins(call.request, target, schema.pool)))


def _key(step: pb.Step, planned: StepPlan) -> str:
    """What the participant does with a key that comes again, and how long it remembers it."""
    window_us, guarantee = planned.action.idempotency_window_us, planned.guarantee
    undone = PROMISES_WHEN_UNDONE[guarantee] if planned.compensation is not None else ""
    remembered = f", remembered for {readable(window_us)}" if window_us else ""
    return f"{guarantee}: {PROMISES[guarantee]}{remembered}{undone}{_why_weaker(step, guarantee)}"


def _why_weaker(step: pb.Step, guarantee: Guarantee) -> str:
    """Why a step promises less than its action's method does."""
    promised = _promised(step.action)
    if promised == guarantee:
        return ""
    others = {name: getattr(step, name) for name in ("compensation", "lookup") if step.HasField(name)}
    weak = [
        f"its {name} {call.method.rpartition('/')[2]}" for name, call in others.items() if _promised(call) == guarantee
    ]
    verb = "promise" if len(weak) > 1 else "promises"
    why = f"{' and '.join(weak)} {verb} no more" if weak else "its calls are methods of two services"
    return f" ({promised} for the action alone: {why})"


def _promised(call: pb.Call) -> str:
    return annotations_pb2.Guarantee.Name(call.guarantee).removeprefix("GUARANTEE_")


def _participant(step: pb.Step) -> str:
    if step.participant:
        return step.participant
    if step.participant_input:
        return f"chosen by input.{step.participant_input}"
    calls = (step.action, step.compensation, step.lookup)
    services = dict.fromkeys(call.method.partition("/")[0] for call in calls if call.method)
    return f"the one that serves {' or '.join(services)}"


def when_unknown(step: StepPlan, plan: Plan) -> Iterator[str]:
    """One sentence for each thing that is tried, the last one for what is decided when nothing helped."""
    if step.name in plan.forward_only:
        yield from _forward_only(step, plan)
        return
    yield _repeated(step)
    if step.kind is StepKind.READ_ONLY:
        yield "else it counts as refused, and the saga rolls back: there is nothing to undo"
        return
    if step.lookup is not None:
        yield _looked_up(step, step.lookup)
    yield _decided(step)


def _forward_only(step: StepPlan, plan: Plan) -> Iterator[str]:
    retry, window_us = step.action.retry, step.action.idempotency_window_us
    remembered = f", at most {readable(window_us)} after the first call" if window_us else ""
    yield f"repeated with the same key for {readable(retry.total_timeout_us)} of trying{remembered}"
    told_afterwards = any(each.name == step.name for each in plan.on_compensated)
    yield f"else parked for a person; the saga stays {'COMPENSATED' if told_afterwards else 'RUNNING'}"


def _repeated(step: StepPlan) -> str:
    if step.at_most_once:
        return "not repeated: it is to be called at most once"
    retry, window_us = step.action.retry, step.action.idempotency_window_us
    remembered = f", at most {readable(window_us)} after the first call" if window_us else ""
    return f"repeated with the same key for {readable(retry.total_timeout_us)} of trying{remembered}"


def _looked_up(step: StepPlan, lookup: CallPlan) -> str:
    sentence = (
        f"then {method_name(lookup)} is asked, for {readable(lookup.retry.total_timeout_us)}: OK says that it happened"
    )
    if step.lookup_seals:
        sentence += ", a sealed NOT_FOUND that it never will"
    if step.settle_delay_us is not None:
        late_us = step.action.timeout_us + step.settle_delay_us
        which = "another one" if step.lookup_seals else "NOT_FOUND"
        return (
            f"{sentence}, {which} that it did not if it is asked {readable(late_us)} after the last attempt began"
            " (the saga is then unproven)"
        )
    return sentence if step.lookup_seals else f"{sentence}, NOT_FOUND proves nothing unless it is sealed"


def _decided(step: StepPlan) -> str:
    if step.kind is StepKind.PIVOT:
        return "else parked for a person, never guessed; the saga stays RUNNING"
    if step.on_unknown is OnUnknown.PARK:
        return "else parked for a person (on_unknown); steps that don't wait for it go on"
    undo = step.compensation
    if undo is None or not undo.finds_unanswered_work:
        name = "its compensation" if undo is None else method_name(undo)
        return f"else parked for a person, and the saga rolls back: {name} needs the response that never came"
    how = "finds it by the action's key" if undo.by_key else "needs nothing of the response"
    return f"else undone as if it had happened, and the saga rolls back: {method_name(undo)} {how}"


def method_name(call: CallPlan) -> str:
    """A method without its service."""
    return call.method.rpartition("/")[2]


QUOTED_IN_JSON = (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64, FieldDescriptor.CPPTYPE_ENUM)


def origins(template: pb.MessageTemplate, target: Descriptor, pool: DescriptorPool) -> Iterator[str]:
    """One text for each field that a template fills or leaves empty on purpose, in the order of their names."""
    found = dict(_literals(template, target, pool))
    found.update((binding.target, _origin(binding)) for binding in template.bindings)
    yield from (f"{name} = {found[name]}" for name in sorted(found))


def _origin(binding: pb.Binding) -> str:
    copied = source_of(binding)
    if copied is not None:
        kind, step, path = copied
        message = f"{step}.{kind.removeprefix('step_')}" if step else kind
        return f"{message}.{path}" if path else message
    if binding.HasField("saga"):
        return f"saga.{pb.SagaField.Name(binding.saga).removeprefix('SAGA_FIELD_').removeprefix('SAGA_').lower()}"
    if binding.HasField("failure"):
        return f"failure.{pb.FailureField.Name(binding.failure).removeprefix('FAILURE_FIELD_').lower()}"
    return "(empty on purpose)"


def _literals(template: pb.MessageTemplate, target: Descriptor, pool: DescriptorPool) -> Iterator[tuple[str, str]]:
    """The fields of a template's literals with their values as JSON, cut where they are long."""
    if not template.HasField("literals"):
        return
    message = message_class(target).FromString(template.literals.value)
    for name, value in MessageToDict(message, preserving_proto_field_name=True, descriptor_pool=pool).items():
        text = json.dumps(value, ensure_ascii=False)
        is_bare = isinstance(value, str) and target.fields_by_name[name].cpp_type in QUOTED_IN_JSON
        yield name, clip(text.strip('"') if is_bare else text)


def advice_on(resolved: pb.SagaDefinition, plan: Plan) -> Iterator[Fault]:
    """What to know about a resolved definition, each with the path that it is about and what can be done."""
    for path, steps in (("steps", resolved.steps), ("on_compensated", resolved.on_compensated)):
        for index, step in enumerate(steps):
            yield from _on_step(step, plan.by_name[StepName(step.name)], f"{path}[{index}]")


def _on_step(step: pb.Step, planned: StepPlan, path: str) -> Iterator[Fault]:
    action = method_name(planned.action)
    if planned.guarantee is Guarantee.NONE and planned.kind is not StepKind.READ_ONLY:
        yield Fault(
            f"{path}.guarantee",
            f"{_without_promise(step)} promises nothing about repeated calls, so its effect may double after a call"
            " that wasn't answered; have it do its work once per idempotency-key (GUARANTEE_KEY)",
        )
    best = "" if planned.lookup else ", best with a lookup"
    if planned.kind is StepKind.PIVOT and step.action.guarantee != annotations_pb2.GUARANTEE_BARRIER:
        yield Fault(
            f"{path}.guarantee",
            f"{action} has neither a barrier nor a lookup that seals, so if it doesn't answer a person has to find out"
            f" whether it happened; serve it with the barrier (GUARANTEE_BARRIER){best}",
        )
    if _parks_unknown(planned):
        yield Fault(
            f"{path}.compensation",
            f"if {action} doesn't answer, a person has to find out whether it happened: the compensation needs its"
            " response; bind a field of the request or saga.action_key instead, make it by_key, or use the barrier",
        )


def _without_promise(step: pb.Step) -> str:
    calls = [call for call in (step.action, step.compensation, step.lookup) if call.method]
    found = next(call for call in calls if call.guarantee == annotations_pb2.GUARANTEE_NONE)
    return found.method.rpartition("/")[2]


def _parks_unknown(step: StepPlan) -> bool:
    """Whether an action that stays unknown waits for a person although nobody asked for that."""
    if step.kind is not StepKind.COMPENSATABLE or step.on_unknown is OnUnknown.PARK or step.compensation is None:
        return False
    is_believed = step.lookup is not None and step.settle_delay_us is not None
    return not step.compensation.finds_unanswered_work and not is_believed
