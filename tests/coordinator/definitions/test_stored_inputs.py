"""Which edits of a protobuf input let another version of a definition read a stored input whole."""

import pytest
from google.protobuf import text_format

from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.definitions.compiled import compile_definition
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.versions.stored_inputs import carried_input
from tests.support.definitions.protos import compile_protos
from tests.support.definitions.samples import registered, stored

PROTO = """package shop;
message Line { string sku = 1; int32 count = 2; }
message Order {
  string buyer = 1; string seller = 2; repeated Line lines = 3; map<string, Line> gifts = 4;
  string unset = 5; double weight = 6;
}
service Shop { rpc Ping(Line) returns (Line); }
"""
ORDER = """buyer: "ada" seller: "bob" lines { sku: "a" } lines { sku: "b" count: -3 }
gifts { key: "eve" value { sku: "c" } } weight: nan"""
STEP = 'steps { name: "ping" kind: STEP_KIND_PIVOT action { method: "shop.Shop/Ping" } }'


def version(proto):
    input_type = "shop.Order" if "message Order" in proto else "shop.Cart"
    written = text_format.Parse(f'name: "order" input_type: "{input_type}" {STEP}', SagaDefinition())
    written.descriptors.CopyFrom(compile_protos(shop=proto))
    return compile_definition(stored(registered(written)))


def carry(old, new):
    """Return the stored input, and that input as the edited version takes it."""
    writer = version(PROTO)
    reader = version(PROTO.replace(old, new))
    assert writer.version != reader.version
    order = text_format.Parse(ORDER, message_class(writer.schema.message("shop.Order"))())
    value = order.SerializeToString(deterministic=True)
    return value, carried_input(value, writer=writer, reader=reader)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("string unset = 5;", ""),
        ("string unset = 5;", "string unset = 5; bool rush = 7;"),
        ("string buyer", "string customer"),
        ("int32 count", "int64 count"),
    ],
)
def test_edits_that_keep_every_value(old, new):
    value, carried = carry(old, new)
    assert carried == value


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("string seller = 2;", "", "Order.seller"),
        ("int32 count = 2;", "", "Line.count"),
        ("int32 count", "sint32 count", "Line.count"),
        ("string buyer = 1; string seller = 2;", "string buyer = 2; string seller = 1;", "Order.buyer"),
        ("repeated Line lines", "Line lines", "Order.lines"),
        ("repeated Line lines", "repeated bytes lines", "Order.lines"),
        ("map<string, Line>", "map<int32, Line>", "Order.gifts"),
        ("map<string, Line>", "repeated Line", "Order.gifts"),
        ("message Order", "message Cart", "it takes shop.Cart, not shop.Order"),
    ],
)
def test_edits_that_lose_a_value(old, new, problem):
    with pytest.raises(PayloadError, match=problem):
        carry(old, new)
