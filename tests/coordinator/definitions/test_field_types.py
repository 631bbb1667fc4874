"""Sagas built with the SDK over custom protos: type rules in both checkers, field defaults and warnings."""

import pytest
from google.protobuf.message_factory import GetMessageClass

from amends import DefinitionError, Guarantee, Method, Saga
from amends_coordinator.core.model.states import Direction
from amends_coordinator.definitions.compiled import compile_definition
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve
from tests.support.definitions import samples
from tests.support.definitions.protos import compile_protos, load_strictly

pytestmark = pytest.mark.unit

PROTO2 = 'syntax = "proto2";'
PROTO3 = 'syntax = "proto3";'
EDITION = 'edition = "2023";'
IMPORTS = {"google.longrunning": "google/longrunning/operations.proto", "amends.v1": "amends/v1/annotations.proto"}
"""By package. Compiling these takes most of a test's time, so a proto imports only those that it uses."""


def builder(source, target, syntax=PROTO3, returns="A", options=""):
    """Return a saga whose input has the `source` fields, and two methods whose request has the `target` fields."""
    text = f"""message A {{}} message B {{}} enum E {{ E0 = 0; E1 = 1; }} enum F {{ F0 = 0; }}
        message In {{ {source} }} message Req {{ {target} }}
        service S {{ rpc Create(Req) returns ({returns}) {{ {options} }} rpc Delete(Req) returns (A); }}"""
    imports = "".join(f'import "{file}";' for package, file in IMPORTS.items() if package in text)
    pool = load_strictly(compile_protos(syntax, s=imports + text).file)
    return Saga("s", input=GetMessageClass(pool.FindMessageTypeByName("In"))), *(
        Method(f"S/{rpc.name}", rpc, GetMessageClass(rpc.input_type), GetMessageClass(rpc.output_type))
        for rpc in pool.FindServiceByName("S").methods
    )


# The SDK treats all integers alike, and both float types; only registration rejects a narrowing.
TYPE_CASES = {
    "nobody": "string:string int32:int64 uint32:int64 sint64:sfixed64 float:double A:A E:E repeated+A:repeated+A "
    "repeated+int32:repeated+int64 map<int32,A>:map<int64,A>",
    "registration": "int64:int32 int32:uint32 uint64:int64 double:float map<int64,A>:map<int32,A>",
    "both": "string:bytes int32:double bool:int32 E:int32 E:F A:B A:repeated+A repeated+A:A map<string,A>:repeated+A "
    "map<string,A>:map<int32,A> map<string,A>:map<string,B>",
}


@pytest.mark.parametrize(
    ("pair", "rejected_by"), [(pair, by) for by, row in TYPE_CASES.items() for pair in row.split()]
)
def test_both_checkers_follow_the_type_table(pair, rejected_by):
    saga, create, _ = builder(*(f"{side.replace('+', ' ')} x = 1;" for side in pair.split(":")))
    saga.retriable("a", create())
    written = saga.definition()
    written.steps[0].action.request.bindings.add(target="x", input="x")

    rejected = []
    for check in (lambda: create(x=saga.input.x), lambda: resolve(written)):
        try:
            check()
        except (DefinitionError, InvalidDefinitionError) as error:
            rejected.append(type(error))

    expected = {
        "nobody": [],
        "registration": [InvalidDefinitionError],
        "both": [DefinitionError, InvalidDefinitionError],
    }
    assert rejected == expected[rejected_by]


def request_of(saga, given=b""):
    compiled = compile_definition(samples.stored(resolve(saga.definition())))
    return compiled.bind(samples.saga(compiled, given), "a", Direction.ACTION)


@pytest.mark.parametrize(
    ("syntax", "source", "target", "given", "sent"),
    [
        (PROTO2, "optional int32 x = 1 [default=1];", "optional int32 x = 1;", b"", b"\x08\x01"),
        (EDITION, "int32 x = 1 [default=1];", "int64 x = 1 [features.field_presence=IMPLICIT];", b"", b"\x08\x01"),
        (EDITION, "int32 x = 1 [default=1];", "int32 x = 1;", b"\x08\x00", b"\x08\x00"),
        (EDITION, "int32 x = 1 [default=0];", "int32 x = 1 [default=5];", b"", b"\x08\x00"),
        (EDITION, "int32 x = 1 [default=1];", "int32 x = 1 [default=1];", b"", b""),
        (EDITION, "int32 x = 1;", "int32 x = 1;", b"", b""),
        (EDITION, "E x = 1 [default=E1];", "E x = 1;", b"", b"\x08\x01"),
        (EDITION, 'string x = 1 [default="a"];', "string x = 1;", b"", b"\x0a\x01a"),
        (PROTO2, "optional int32 x = 1 [default=1];", "required int32 x = 1 [default=1];", b"", b"\x08\x01"),
        (EDITION, "oneof o { int32 x = 1 [default=1]; A y = 2; }", "oneof o { int32 x = 1; A y = 2; }", b"", b""),
    ],
)
def test_participant_reads_the_declared_default(syntax, source, target, given, sent):
    saga, create, _ = builder(source, target, syntax)
    saga.retriable("a", create(x=saga.input.x))
    assert request_of(saga, given) == sent


def test_default_inside_an_unset_message_fills_a_required_field_beside_a_literal():
    source = "optional int32 x = 1 [default=1]; optional In inner = 2;"
    saga, create, _ = builder(source, "required int32 x = 1; required int32 y = 2;", PROTO2)
    saga.retriable("a", create(x=saga.input.inner.x, y=2))
    assert request_of(saga) == b"\x08\x01\x10\x02"


def explained(saga):
    return explain(resolve(saga.definition()))


@pytest.mark.parametrize(
    ("arguments", "options", "is_named"),
    [
        pytest.param({}, "", True, marks=pytest.mark.provokes("undeclared-guarantee")),
        ({"guarantee": Guarantee.KEY}, "", False),
        ({"guarantee": Guarantee.NONE}, "", False),
        ({"at_most_once": True}, "", False),
        ({}, "option (amends.v1.step).guarantee = GUARANTEE_KEY;", False),
        ({}, "option (amends.v1.step).guarantee = GUARANTEE_NONE;", False),
    ],
)
def test_method_without_a_guarantee_is_named(arguments, options, is_named):
    saga, create, _ = builder("", "", options=options)
    saga.pivot("a", create(), **arguments)

    warnings = explain(resolve(saga.definition()), written=saga.definition()).warnings
    assert any("Create declares no guarantee" in warning.description for warning in warnings) == is_named


def test_literal_without_a_json_form_is_explained():
    saga, create, _ = builder("", "google.longrunning.Operation x = 1;")
    saga.retriable("a", create(x={"metadata": {"type_url": "x/Unknown"}}))
    assert explained(saga).steps[0].action.fields == ("x = (literal)",)
