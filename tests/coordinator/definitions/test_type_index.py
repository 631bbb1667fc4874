"""Merged descriptors keep every source's symbols and load in a strict client."""

from itertools import permutations

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from amends_coordinator.definitions.protobuf.type_index import TypeIndex, member_names
from tests.support.definitions.protos import compile_protos, load_strictly

pytestmark = pytest.mark.unit

PROTO2 = 'syntax = "proto2";'
OPTION = 'import "google/protobuf/descriptor.proto"; extend google.protobuf.MethodOptions { string tag = 50000; }'
VERSIONS = {
    "different additions": [
        {"a": "message M { optional int32 x = 1; oneof o { int32 y = 2; } int32 z = 3; }"},
        {"a": "message M { oneof o { int32 y = 2; N n = 4; } message N {} map<string, N> m = 5; }"},
        {"a": 'import "b.proto"; message M { oneof p { B b = 6; } }', "b": "message B {}"},
    ],
    "removed type": [{"a": "message M {}"}, {"a": "message M {} message Gone { M m = 1; }"}],
    "new value and method": [
        {"a": "enum E { A = 0; } message M {} service S { rpc X(M) returns (M); }"},
        {"a": "enum E { A = 0; B = 1; } message N {} service S { rpc Y(N) returns (N); }"},
    ],
    "moved type": [
        {"a": "message M {} message N { M m = 1; }"},
        {"a": 'import "b.proto"; message N { M m = 1; } message O { M m = 1; }', "b": "message M { int32 x = 1; }"},
    ],
    "reversed import": [
        {"a": 'import "b.proto"; message A { B b = 1; }', "b": "message B {}"},
        {"a": "message C {}", "b": 'import "a.proto"; message D { C c = 1; }'},
    ],
    "unrelated teams": [
        {"a": f'package {team}; import "b.proto"; message M {{ B b = 1; }}', "b": f"package {team}; message B {{{x}}}"}
        for team, x in (("red", ""), ("blue", ""), ("blue", "int32 x = 1;"))
    ],
    "another syntax": [{"a": "message M {}"}, {"syntax": PROTO2, "a": "message N { required int32 x = 1; }"}],
}


def served(types):
    return load_strictly(FileDescriptorProto.FromString(types.serialized(name)) for name in types.files)


@pytest.mark.parametrize("case", VERSIONS)
def test_every_symbol_survives_in_any_order(case):
    sources = [compile_protos(**each).file for each in VERSIONS[case]]
    wanted = {name for files in sources for file in files for name in member_names(file)}
    for order in permutations(sources):
        types = TypeIndex((), *order)
        served(types)
        assert {name for file in types.files.values() for name in member_names(file)} == wanted


def test_first_source_wins_and_reserved_fields_stay_out():
    new = compile_protos(a="message M { string new = 1; reserved 2; }")
    old = compile_protos(a="message M { int32 old = 1; int32 gone = 2; }")
    assert list(served(TypeIndex((), new.file, old.file)).FindMessageTypeByName("M").fields_by_name) == ["new"]


def test_frozen_files_are_not_extended():
    frozen = compile_protos(a="message M {}").file
    types = TypeIndex(frozen, compile_protos(a="message M { int32 x = 1; } message N { M m = 1; }").file)
    assert types.files["a.proto"] == frozen[0]
    assert served(types).FindMessageTypeByName("N").file.name != "a.proto"


def test_teams_may_use_the_same_option_number():
    sources = [compile_protos(a=f"package {team}; {OPTION} message M {{}}").file for team in ("red", "blue")]
    types = TypeIndex((), *sources)
    assert types.extensions == {("google.protobuf.MethodOptions", 50000): "a.proto"}
    assert served(types).FindMessageTypeByName("blue.M").file.name == "blue/a.proto"


def test_symbols_and_members_are_found_by_full_name():
    text = "package p; enum E { RED = 0; } message M { E e = 1; } service S { rpc Do(M) returns (M); }"
    types = TypeIndex(compile_protos(a=text).file)
    assert set(map(types.file_of_symbol, ["p.M", ".p.M", "p.M.e", "p.S", "p.S.Do", "p.RED", "p.E.RED"])) == {"a.proto"}
    assert set(map(types.file_of_symbol, ["", "p", "M", "p.Nothing", "p.M.nothing"])) == {None}


def test_unloadable_files_hide_no_others():
    """L2: an import cycle, a missing import, a missing type and invalid UTF-8."""
    broken = [FileDescriptorProto(name=name, dependency=[needs]) for name, needs in ("xy", "yx", "z?")]
    broken.append(FileDescriptorProto(name="t", message_type=[{"name": "T", "field": [{"type_name": ".No"}]}]))
    broken.append(FileDescriptorProto.FromString(b"\x0a\x01\xff"))
    assert list(TypeIndex((), [*broken, *compile_protos(a="message M {}").file]).files) == ["a.proto"]
