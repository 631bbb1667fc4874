"""A barrier evaluates an encoded condition as the coordinator evaluates the original (S4)."""

import json

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileOptions

from amends._storage.barrier.terms import matches
from amends.v1.saga_definition_pb2 import Condition
from amends_coordinator.definitions.bindings.flow import response_test
from amends_coordinator.definitions.bindings.rejections import condition_header

pytestmark = pytest.mark.unit

RESPONSES = [
    FileDescriptorProto(),
    FileDescriptorProto(name="", options=FileOptions()),
    FileDescriptorProto(name="é\n", dependency=["a"], options=FileOptions(cc_enable_arenas=False)),
    FileDescriptorProto(options=FileOptions(deprecated=True, optimize_for=FileOptions.CODE_SIZE)),
]


@pytest.mark.parametrize("negated", [False, True])
@pytest.mark.parametrize(
    "test",
    [
        {"response": "options.deprecated"},
        {"response": "options.cc_enable_arenas"},  # true by default
        {"response": "options.cc_enable_arenas", "present": True},
        {"response": "options", "present": True},
        {"response": "dependency", "present": True},
        {"response": "name", "present": True},
        {"response": "name", "values": ["é\n", "x"]},
        {"response": "options.optimize_for", "values": ["SPEED"]},  # the default, with the number 1
    ],
    ids=str,
)
def test_both_sides_agree(test, negated):
    condition = Condition(**test, negated=negated)
    descriptor = FileDescriptorProto.DESCRIPTOR
    header = condition_header(condition, descriptor)
    expected = [response_test(condition, descriptor)(each.SerializeToString()) for each in RESPONSES]
    assert header.isascii()
    assert header.isprintable()
    assert set(expected) == {False, True}
    assert [matches(json.loads(header), each) for each in RESPONSES] == expected


def test_condition_that_is_too_long_for_a_header_is_not_sent():
    condition = Condition(response="name", values=[f"value-{number}" for number in range(1_000)])
    assert condition_header(condition, FileDescriptorProto.DESCRIPTOR) == ""
