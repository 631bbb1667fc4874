"""Compiles conditions and the lists of fan-out steps into pure functions of a saga's payloads."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.core.model.ids import StepName, item_name
from amends_coordinator.core.model.plan import MAX_ITEMS
from amends_coordinator.definitions.bindings.moves import ABSENT, Read, Value, reader
from amends_coordinator.definitions.errors import DamagedPayloadError, PayloadError
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.protobuf.fields import find_path

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

    from amends_coordinator.core.model.plan import Payloads
    from amends_coordinator.definitions.protobuf.schema import Schema


def response_test(condition: pb.Condition, response: Descriptor) -> Callable[[bytes], bool]:
    """Compile a condition on one serialized response or signal."""
    parse, test = _parser(response), _field_test(condition, response, condition.response)
    return lambda payload: test(parse(payload)) != condition.negated


def as_binding(source: pb.Condition | pb.ForEach) -> pb.Binding:
    """Return a binding that reads the same field. It has no source unless that is the input or another step."""
    if source.HasField("step_response"):
        return pb.Binding(step_response=source.step_response)
    return pb.Binding(input=source.input) if source.HasField("input") else pb.Binding()


class FlowReaders:
    """Compiles the conditions and lists of a resolved definition. The results raise `DamagedPayloadError`."""

    def __init__(self, definition: pb.SagaDefinition, schema: Schema) -> None:
        self._schema = schema
        self._input_type = definition.input_type
        self._steps = {step.name: step for step in (*definition.steps, *definition.on_compensated)}
        self.fan_outs = {step.name: step.for_each for step in definition.steps if step.HasField("for_each")}

    def condition(self, condition: pb.Condition) -> Callable[[Payloads], bool]:
        """Compile a step's `when`."""
        step, path = _location(condition)
        payloads, message = self._payloads(step), self._type(step)
        if step in self.fan_outs:  # a list, which can only be tested for presence
            return lambda saga: bool(payloads(saga)) != condition.negated
        parse, test = _parser(message), _field_test(condition, message, path)
        return lambda saga: any(test(parse(each)) for each in payloads(saga)) != condition.negated

    def items(self, name: str) -> Callable[[Payloads], Sequence[Value]]:
        """Return a reader of a fan-out's items."""
        step, path = _location(self.fan_outs[name])
        values = self.values(step, path)
        return values if step in self.fan_outs else lambda saga: next(iter(values(saga)), ())

    def item_type(self, name: str) -> Descriptor | None:
        """Return the message type of a fan-out's items, or None if they are scalars."""
        step, path = _location(self.fan_outs[name])
        return find_path(self._type(step), path)[-1].message_type if path else self._type(step)

    def values(self, step: str, path: str, part: str = "response") -> Callable[[Payloads], list[Value]]:
        """Return a reader of one field in each request or response of a step. The step "" is the input."""
        payloads, parse, read = self._payloads(step, part), _parser(self._type(step, part)), _getter(path)
        return lambda saga: [read(parse(each)) for each in payloads(saga)]

    def check_item_counts(self, given: Message) -> None:
        """Raise `PayloadError` if a list in a saga's input is too long for its fan-out."""
        for name, for_each in self.fan_outs.items():
            if for_each.input and (count := len(_getter(for_each.input)(given))) > MAX_ITEMS:
                problem = f"the list has {count} items, and step {name} takes at most {MAX_ITEMS}; split the work"
                raise PayloadError(problem, path=f"input.{for_each.input}")

    def _type(self, name: str, part: str = "response") -> Descriptor:
        if not name:
            return self._schema.message(self._input_type)
        step = self._steps[name]
        if step.HasField("signal"):
            return self._schema.message(step.signal.message_type)
        method = self._schema.method(step.action.method)
        return method.output_type if part == "response" else method.input_type

    def _payloads(self, step: str, part: str = "response") -> Callable[[Payloads], list[bytes]]:
        if not step:
            return lambda saga: [saga.input]

        def read(saga: Payloads) -> list[bytes]:
            own = saga.actions.get(StepName(step))
            found = [own]
            if own is not None and step in self.fan_outs:
                found = [saga.actions.get(item_name(StepName(step), index)) for index in range(own.item_count)]
            return [getattr(each, part) for each in found if each and each.response is not None and not each.bypassed]

        return read


def _location(source: pb.Condition | pb.ForEach) -> tuple[str, str]:
    return source.step_response.step, source.step_response.path or source.input


def _getter(path: str) -> Read:
    """Return a reader that gives the default for an unset field, as generated code does."""
    return attrgetter(path) if path else reader(())


def _field_test(condition: pb.Condition, message: Descriptor, path: str) -> Callable[[Message], bool]:
    fields, get = find_path(message, path), _getter(path)
    if condition.values:
        enum = fields[-1].enum_type
        wanted = {name if enum is None else enum.values_by_name[name].number for name in condition.values}
        return lambda parsed: get(parsed) in wanted
    if condition.present and (not fields or fields[-1].has_presence):
        read = reader(fields)
        return lambda parsed: read(parsed) is not ABSENT
    return lambda parsed: bool(get(parsed))


def _parser(message: Descriptor) -> Callable[[bytes], Message]:
    from_string = message_class(message).FromString

    def parse(payload: bytes) -> Message:
        try:
            return from_string(payload)
        except DecodeError as error:
            raise DamagedPayloadError(f"a stored {message.full_name} does not parse: {error}") from error

    return parse
