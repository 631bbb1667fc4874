"""A proto2 string parses even if it is not UTF-8, so the coordinator checks it when a payload arrives."""

import pytest

from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.definitions.compiled import PayloadError, compile_definition
from amends_coordinator.definitions.validation.registration import resolve
from tests.support.definitions import samples
from tests.support.definitions.protos import compile_protos

pytestmark = pytest.mark.unit

PROTO = """
message Note {
  optional string text = 1;
  repeated string tags = 2;
  optional Note inner = 3;
  map<string, string> labels = 4;
  optional bytes data = 5;
}
"""
PAYLOADS = {
    "text": b"\x0a\x01%s",
    "tags": b"\x12\x01a\x12\x01%s",
    "inner.text": b"\x1a\x03\x0a\x01%s",
    "labels": b"\x22\x06\x0a\x01%s\x12\x01a",
    "inner.labels": b"\x1a\x08\x22\x06\x0a\x01a\x12\x01%s",
}


@pytest.fixture(scope="module")
def definition():
    wait = {"name": "note", "kind": "STEP_KIND_READ_ONLY", "signal": {"message_type": "Note"}}
    files = compile_protos('syntax = "proto2";', note=PROTO)
    written = SagaDefinition(name="notes", input_type="Note", steps=[wait], descriptors=files)
    return compile_definition(samples.stored(resolve(written)))


@pytest.mark.parametrize("field", PAYLOADS)
def test_input_or_signal_with_a_latin1_string_is_refused(definition, field):
    valid, latin1 = (PAYLOADS[field] % character for character in (b"u", b"\xfc"))
    assert definition.canonical_input("Note", valid) == valid

    with pytest.raises(PayloadError, match="not valid UTF-8") as in_input:
        definition.canonical_input("Note", latin1)
    with pytest.raises(PayloadError, match="not valid UTF-8") as in_signal:
        definition.canonical_signal("note", "Note", latin1)

    assert (in_input.value.path, in_signal.value.path) == (f"input.{field}", f"payload.{field}")


def test_bytes_field_takes_any_bytes(definition):
    assert definition.canonical_input("Note", b"\x2a\x01\xfc") == b"\x2a\x01\xfc"
