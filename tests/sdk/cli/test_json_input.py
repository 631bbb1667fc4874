"""JSON input is either stored exactly or rejected with the path of the field."""

import json
import re

import pytest
from google.protobuf import any_pb2, duration_pb2, struct_pb2, text_format, timestamp_pb2, wrappers_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from amends.cli.operator.errors import CommandError
from amends.cli.operator.json_input import load_json, parse_json

pytestmark = pytest.mark.unit

SCHEMA = """
name: "sample.proto"
enum_type { name: "Size" value { name: "SMALL" number: 0 } value { name: "LARGE" number: 1 } }
extension { name: "extra" number: 100 type: TYPE_BYTES extendee: ".Sample" }
message_type {
  name: "Sample"
  field { name: "data" number: 1 type: TYPE_BYTES }
  field { name: "item_count" number: 2 type: TYPE_INT64 }
  field { name: "ratio" number: 3 type: TYPE_FLOAT }
  field { name: "size" number: 4 type_name: ".Size" }
  field { name: "children" number: 5 type_name: ".Sample" label: LABEL_REPEATED }
  field { name: "blobs" number: 6 type_name: ".Sample.BlobsEntry" label: LABEL_REPEATED }
  field { name: "any" number: 7 type_name: ".google.protobuf.Any" }
  field { name: "wrapped" number: 8 type_name: ".google.protobuf.BytesValue" }
  field { name: "struct" number: 9 type_name: ".google.protobuf.Struct" }
  field { name: "delay" number: 10 type_name: ".google.protobuf.Duration" }
  field { name: "Start" number: 11 type_name: ".google.protobuf.Timestamp" label: LABEL_REPEATED }
  field { name: "seats" number: 12 type_name: ".Sample.SeatsEntry" label: LABEL_REPEATED }
  extension_range { start: 100 end: 101 }
  nested_type {
    name: "SeatsEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_INT32 } field { name: "value" number: 2 type: TYPE_STRING }
  }
  nested_type {
    name: "BlobsEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_BYTES }
  }
}
"""
POOL = DescriptorPool()
FILE = text_format.Parse(SCHEMA, FileDescriptorProto())
for module in (any_pb2, duration_pb2, struct_pb2, timestamp_pb2, wrappers_pb2):
    FILE.dependency.append(POOL.AddSerializedFile(module.DESCRIPTOR.serialized_pb).name)
Sample = GetMessageClass(POOL.AddSerializedFile(FILE.SerializeToString()).message_types_by_name["Sample"])


def parse(text):
    return parse_json(load_json(text, "--input"), Sample(), POOL, "--input")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"data": "hello world!"}', "data of Sample: the value is not base64"),
        ('{"data": "YQ==YQ=="}', "not base64"),
        ('{"children": [{}, {"data": "a b!"}]}', "children[1].data of Sample: the value is not base64"),
        ('{"blobs": {"k": "a b!"}}', "blobs[k] of Sample: the value is not base64"),
        ('{"wrapped": "a b!"}', "not base64"),
        ('{"[extra]": "a b!"}', "not base64"),
        ('{"any": {"@type": "x/Sample", "data": "a b!"}}', "any.data of Sample: the value is not base64"),
        ('{"data": 2}', "expected a string, got 2"),
        ('{"data": "", "data": ""}', "duplicate key 'data'"),
        ('{"item_count": 1, "itemCount": 2}', "already given as item_count"),
        ('{"itemCount": 9007199254740993.0}', "expected an integer"),
        ('{"itemCount": [2]}', "expected a number"),
        ('{"ratio": true}', "expected a number"),
        ('{"ratio": "1e40"}', "expected a number in range"),
        ('{"size": true}', "expected SMALL or LARGE"),
        ('{"size": 1.5}', "expected SMALL or LARGE"),
        ('{"children": [""]}', "expected an object"),
        ('{"struct": {"id": [9007199254740993]}}', "would round"),
        ('{"delay": 5}', "delay of Sample: expected a string"),
        ('{"delay": "5"}', "delay of Sample: expected a duration"),
        ('{"Start": ["2026-03-04 10:00:00"]}', "Start[0] of Sample: expected a time with its zone"),
        ('{"Start": ["2026-02-30 10:00:00Z"]}', "expected a time with its zone"),
        ('{"Start": ["04/03/2026 10:00Z"]}', "expected a time with its zone"),
        ('{"Start": ["2026-03-04T10:00:00+53:00"]}', "expected a time with its zone"),
        ('{"Start": ["2026-03-04 10:00 +0575"]}', "expected a time with its zone"),
        ('{"seats": {"1": "a", "01": "b"}}', "seats[01] of Sample: already given as 1"),
        ('{"itemCount": "many"}', "field item_count of Sample"),
        ('{"start": []}', "has data, item_count, "),
        ('{"@type": "x/Other"}', "@type of Sample: unknown field"),
    ],
)
def test_invalid_values_are_rejected(text, error):
    with pytest.raises(CommandError, match=re.escape(error)):
        parse(text)


@pytest.mark.parametrize(
    ("typed", "standard"),
    [
        ({"Start": ["2026-03-04 10:00:00Z"]}, {"Start": ["2026-03-04T10:00:00Z"]}),
        ({"Start": ["2026-03-04 11:00 +0100"]}, {"Start": ["2026-03-04T10:00:00Z"]}),
        ({"Start": ["2026-03-04t10:00:00,123456789 utc"]}, {"Start": ["2026-03-04T10:00:00.123456789Z"]}),
        ({"delay": "2 min 5 s"}, {"delay": "125s"}),
        ({"delay": "-250 ms"}, {"delay": "-0.250s"}),
        ({"delay": "1500 us"}, {"delay": "0.001500s"}),
        ({"children": [{"size": "large"}]}, {"children": [{"size": "LARGE"}]}),
        ({"any": {"@type": "x/Sample", "delay": "1h"}}, {"any": {"@type": "x/Sample", "delay": "3600s"}}),
    ],
)
def test_printed_forms_are_accepted(typed, standard):
    assert MessageToDict(parse(json.dumps(typed)), descriptor_pool=POOL) == standard


@pytest.mark.parametrize("encoded", ["+/8=", "-_8", "+/\r\n8=\n"])
def test_base64_variants(encoded):
    assert parse(json.dumps({"data": encoded})).data == b"\xfb\xff"


def test_printed_payload_is_accepted():
    value = {
        "itemCount": "9007199254740993",
        "ratio": "NaN",
        "size": "LARGE",
        "blobs": {"k": "YQ=="},
        "seats": {"1": "a", "-1": "b"},
        "any": {"@type": "x/google.protobuf.Duration", "value": "5s"},
        "struct": {"a": [1, None]},
        "[extra]": "YQ==",
    }

    message = parse(json.dumps({"@type": "type.googleapis.com/Sample", **value}))

    assert MessageToDict(message, descriptor_pool=POOL) == value
