"""Participants may use different versions of shared protos, unless the versions disagree on the wire."""

import json

import pytest
from google.protobuf.json_format import MessageToDict

from amends.cli.commands.definition_files import described_types, read_definition
from amends_coordinator.definitions.protobuf.compatibility import conflicts, participant_symbols
from amends_coordinator.definitions.validation.registration import resolve
from tests.support.definitions.protos import compile_protos, load_strictly
from tests.support.definitions.samples import definition, participants

pytestmark = pytest.mark.unit

BASE = """
message Money { optional int32 units = 1; optional int32 nanos = 2; }
enum Kind { CASH = 0; CARD = 1; }
service Bank { rpc Pay(Money) returns (Money); }
"""


@pytest.mark.parametrize(
    ("edits", "reason"),
    [
        ({"= 2;": "= 2; optional string currency = 3;"}, ""),
        ({"optional int32 nanos = 2;": ""}, ""),
        ({"units": "amount"}, ""),
        ({"int32": "int64"}, ""),
        ({"Money": "Amount"}, ""),
        ({"Pay": "Charge", "CARD = 1;": "CARD = 1; GIFT = 2;"}, ""),
        ({"nanos = 2;": "nanos = 3; reserved 2;"}, ""),
        ({"nanos = 2;": "old_nanos = 2 [deprecated = true]; optional string nanos = 3;"}, ""),
        ({"nanos = 2;": "tip = 2; optional int32 nanos = 3;"}, "'nanos' has number"),
        ({"message": "package other; message", "int32": "string"}, ""),
        ({"int32 units": "string units"}, "field 1 is"),
        ({"int32 units": "sint32 units"}, "field 1 is"),
        ({"optional int32 units": "repeated int32 units"}, "'repeated int32'"),
        ({"Money": "Amount", "int32": "string"}, "field 1 is"),
        ({"units = 1": "units = 2", "nanos = 2": "nanos = 1"}, "'units' has number"),
        ({"CARD = 1": "CARD = 2"}, "'CARD' has number"),
        ({"= 2;": "= 2; required string currency = 3;"}, "required field 3"),
        ({"returns (": "returns (stream "}, "method 'Pay'"),
        ({"enum Kind { CASH = 0; CARD = 1; }": "message Kind {}"}, "another kind"),
    ],
)
def test_only_wire_incompatibility_conflicts(edits, reason):
    text = BASE
    for old, new in edits.items():
        text = text.replace(old, new)
    versions = [participant_symbols(compile_protos('syntax = "proto2";', common=each)) for each in (BASE, text)]
    for ours, theirs in (versions, versions[::-1]):
        found = "; ".join(conflicts({"bank": theirs}, ours))
        assert reason in found if reason else not found


def team(name, more=""):
    return compile_protos(
        common=f"message Money {{ int64 units = 1; {more} }}",
        service=f'package {name}; import "common.proto"; service S {{ rpc Do(Money) returns (Money); }}',
    )


RED = 'name: "s" input_type: "Money" steps { name: "a" kind: STEP_KIND_RETRIABLE action { method: "red.S/Do" } }'
BLUE = """steps { name: "b" kind: STEP_KIND_RETRIABLE
  action { method: "blue.S/Do" request { bindings { target: "currency" input: "currency" } } } }"""


def test_definition_spans_teams_with_same_file_names(tmp_path):
    sets = [team("red"), team("blue", "string currency = 2;")]
    resolved = resolve(definition(RED + BLUE), announced=participants(*sets))
    assert resolved == resolve(resolved) == resolve(definition(RED + BLUE), announced=participants(*sets[::-1]))
    assert "currency" in load_strictly(resolved.descriptors.file).FindMessageTypeByName("Money").fields_by_name
    paths = [tmp_path / "red.pb", tmp_path / "blue.pb"]
    for path, files in zip(paths, sets, strict=True):
        path.write_bytes(files.SerializeToString())
    offline = definition(RED + BLUE)
    offline.descriptors.CopyFrom(described_types(paths, None, None))
    assert resolve(offline).version == resolved.version


def test_unused_participant_does_not_change_the_version():
    alone = resolve(definition(RED), announced=participants(team("red")))
    assert resolve(definition(RED), announced=participants(team("blue", "string currency = 2;"), team("red"))) == alone


def test_json_definition_may_carry_custom_options(tmp_path):
    resolved = resolve(definition(RED), announced=participants(team("red")))
    data = MessageToDict(resolved)
    options = {"[google.api.http]": {"post": "/v1/do"}, "[acme.owner]": "red", "[amends.v1.step]": {"timeout": "2s"}}
    data["descriptors"]["file"][-1]["service"][0]["method"][0]["options"] = options
    del data["steps"][0]["action"]["timeout"]
    (tmp_path / "s.json").write_text(json.dumps(data))
    read = read_definition(tmp_path / "s.json", described_types(None, None, None))
    assert resolve(read).steps[0].action.timeout.seconds == 2
