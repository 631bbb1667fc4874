"""A large message is serialized in pieces, with the same result as the protobuf encoder gives."""

import random
from dataclasses import dataclass, field

import pytest
from google.protobuf import descriptor_pb2, struct_pb2

from amends._payloads import to_message
from amends._protocol.payloads.marks import add_marks, detach, python_messages
from amends.v1 import saga_definition_pb2, saga_pb2
from amends.v1.payload_marks_pb2 import PayloadMarks
from amends_coordinator.definitions.payloads.serialization import serialize_large

pytestmark = pytest.mark.unit


def struct_with_shuffled_keys():
    keys = [f"{'k' * (number % 5)}{number}é" for number in range(40)]
    random.Random(1).shuffle(keys)
    message = struct_pb2.Struct()
    message.update({key: [1.5, "", None, {"inner": key}, [], True] for key in keys})
    return message


def saga_with_unknown_field():
    message = saga_pb2.Saga(saga_id="s" * 300, labels={"b": "", "a": "1", "ab": "2"}, failed_steps=["", "x"])
    message.failure.SetInParent()
    for number in range(6):
        message.intents.add(attempt_count=-number, attempts_left_out={"A": number}).request.value = bytes(200)
    message.MergeFromString(b"\xf8\xff\x01\x07")
    return message


def proto2_file():
    message = descriptor_pb2.FileDescriptorProto.FromString(saga_definition_pb2.DESCRIPTOR.serialized_pb)
    message.package = ""
    message.public_dependency[:] = [0, 1]
    return message


@pytest.mark.parametrize("build", [struct_with_shuffled_keys, saga_with_unknown_field, proto2_file, saga_pb2.Saga])
def test_result_equals_that_of_the_encoder(build):
    assert serialize_large(build()) == build().SerializePartialToString(deterministic=True)


@dataclass
class Line:
    text: str = ""
    note: str | None = None


@dataclass
class Order:
    first: Line
    short: list[Line] = field(default_factory=list)
    long: list[Line] = field(default_factory=list)
    by_name: dict[str, Line] = field(default_factory=dict)


def test_marks_are_left_out_as_by_detach():
    def marked():
        order = to_message(Order, Order(Line("a"), [Line("b")] * 2, [Line("c")] * 9, {"y": Line("d"), "x": Line()}))
        for _, inner in python_messages(order):
            add_marks(inner, PayloadMarks(null_fields=[99]))
        return order

    assert detach(expected := marked()) == detach(message := marked(), removes=False)
    assert message == marked()
    assert serialize_large(message, without_marks=True) == expected.SerializePartialToString(deterministic=True)
