"""Validates the calls that are child sagas, and the `on_dead_letter` step. See docs/reference/definitions.md."""

from collections.abc import Callable, Mapping

from amends._protocol.definitions.child_sagas import (
    BATCH_ADVICE,
    CHILDREN_LIMIT_BYTES,
    MAX_DEPTH,
    TOO_DEEP,
    child_calls,
    is_reference,
)
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.definitions.errors import InvalidDefinitionError, ViolationList, quote
from amends_coordinator.definitions.protobuf.compatibility import conflicts, participant_symbols, reachable_symbols
from amends_coordinator.definitions.protobuf.schema import Schema

_CHILD_FIELDS = ("saga", "request", "detached")
_KINDS_WITHOUT_EFFECTS = (pb.STEP_KIND_READ_ONLY, pb.STEP_KIND_WAIT)
_UNDO_ADVICE = f"give it a compensation. {BATCH_ADVICE}"
_HANDLER_FIELDS = ("name", "kind", "action", "participant", "guarantee")


def resolve_children(
    definition: pb.SagaDefinition,
    resolve: Callable[[pb.SagaDefinition], pb.SagaDefinition],
    registered: Mapping[tuple[str, str], pb.SagaDefinition],
) -> None:
    """Replace each child by its resolved definition, or raise `InvalidDefinitionError`."""
    _require_depth(definition)

    violations = ViolationList()
    size_bytes = 0
    for path, call in child_calls(definition):
        child = call.saga
        if not is_reference(child):
            if not child.descriptors.file:
                child.descriptors.CopyFrom(definition.descriptors)
            try:
                child.CopyFrom(resolve(child))
            except InvalidDefinitionError as error:
                for fault in error.faults:
                    violations.add(f"{path}.saga.{fault.path}".rstrip("."), fault.description)
        elif (child.name, child.version) in registered:
            child.CopyFrom(registered[child.name, child.version])
            child.ClearField("create_time")
        else:
            version = f" with version {quote(child.version)}" if child.version else ""
            problem = f"there is no definition {quote(child.name)}{version}; register it first, or give it whole"
            violations.add(f"{path}.saga", problem)

        size_bytes += child.ByteSize()
        if size_bytes > CHILDREN_LIMIT_BYTES:
            violations.add(f"{path}.saga", f"the children and their descriptors exceed {CHILDREN_LIMIT_BYTES} bytes")
            break

    violations.raise_if_any()
    _require_depth(definition)  # A reference brings its own children.


def _require_depth(definition: pb.SagaDefinition, depth: int = 0) -> None:
    if depth > MAX_DEPTH:
        raise InvalidDefinitionError.at("steps", TOO_DEEP)
    for _, call in child_calls(definition):
        _require_depth(call.saga, depth + 1)


def check_child_options(step: pb.Step, path: str, violations: ViolationList) -> None:
    """Report the options of a step that do not apply to a child saga, or apply only to one."""
    if step.lookup.HasField("saga"):
        violations.add(f"{path}.lookup.saga", "a lookup cannot be a saga; name a method")

    for name, call in (("action", step.action), ("compensation", step.compensation), ("lookup", step.lookup)):
        can_detach = call.HasField("saga") and name == "action"
        if call.detached and not can_detach:
            violations.add(f"{path}.{name}.detached", "only allowed on an action that is a saga")
        elif call.detached and step.kind != pb.STEP_KIND_RETRIABLE:
            problem = "nothing undoes a detached child; make the step retriable, or move it to on_compensated"
            violations.add(f"{path}.{name}.detached", problem)

        if not call.HasField("saga"):
            continue
        for field, _ in call.ListFields():
            if field.name not in _CHILD_FIELDS:
                problem = "not allowed with `saga`, whose own steps have the methods and their options; remove it"
                violations.add(f"{path}.{name}.{field.name}", problem)

    if step.action.HasField("saga") or step.compensation.HasField("saga"):
        _check_step_options(step, path, violations)


def _check_step_options(step: pb.Step, path: str, violations: ViolationList) -> None:
    given = {field.name for field, _ in step.ListFields()}
    if step.action.HasField("saga"):
        if step.on_unknown == pb.ON_UNKNOWN_PARK:
            given.add("on_unknown PARK")
        for name in sorted(given & {"lookup", "poll", "at_most_once", "settle_delay", "on_unknown PARK"}):
            problem = f"{name} is not allowed: a child saga starts once, and its outcome is never unknown"
            violations.add(f"{path}.{name.partition(' ')[0]}", problem)

        writes = [inner.name for inner in step.action.saga.steps if inner.kind not in _KINDS_WITHOUT_EFFECTS]
        if writes and step.kind == pb.STEP_KIND_READ_ONLY:
            problem = (
                f"this step has no compensation, so no rollback would undo step {quote(writes[0])} of its child saga"
            )
            violations.add(f"{path}.kind", f"{problem}; {_UNDO_ADVICE}")
        if step.action.saga.function and step.kind == pb.STEP_KIND_READ_ONLY:
            problem = "a saga function may have effects, so this step cannot be read-only or have compensation=False"
            violations.add(f"{path}.kind", f"{problem}; {_UNDO_ADVICE}")
        if step.compensation.by_key:
            violations.add(f"{path}.compensation.by_key", "no participant sees the key of a child; bind the request")

    if not (step.action.method or step.compensation.method):
        for name in sorted(given & {"participant", "participant_input", "guarantee"}):
            violations.add(f"{path}.{name}", "this step calls no method; set it on the steps of the child saga")


def check_child_types(definition: pb.SagaDefinition, schema: Schema, violations: ViolationList) -> None:
    """Report a child of a valid definition that has another, incompatible version of its input or output type."""
    calls = dict(child_calls(definition))
    if not calls:
        return
    ours = participant_symbols(schema.used_files())
    for path, call in calls.items():
        exchanged = reachable_symbols(ours, *schema.signature(call))
        theirs = {call.saga.name: participant_symbols(call.saga.descriptors)}
        for conflict in conflicts(theirs, exchanged, kind="child saga"):
            violations.add(f"{path}.saga", f"{conflict}; give both definitions the same descriptors")


def fill_handler(step: pb.Step, path: str, violations: ViolationList) -> None:
    """Validate the shape of an `on_dead_letter` step, and fill in its name and kind."""
    for field, _ in step.ListFields():
        if field.name not in _HANDLER_FIELDS:
            violations.add(f"{path}.{field.name}", "not allowed: on_dead_letter has only an action")
    if step.action.HasField("saga") or step.action.detached:
        violations.add(f"{path}.action", "on_dead_letter cannot be a saga; name a method")
    if step.kind not in (pb.STEP_KIND_UNSPECIFIED, pb.STEP_KIND_RETRIABLE):
        violations.add(f"{path}.kind", "on_dead_letter is always retriable; leave the kind out")
    step.name = step.name or "on_dead_letter"
    step.kind = pb.STEP_KIND_RETRIABLE
