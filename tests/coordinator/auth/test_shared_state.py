"""Each kind of state that principals share, and who may write it."""

import sqlite3
from contextlib import closing

import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor_pb2 import FieldDescriptorProto

from amends.v1 import saga_service_pb2 as pb
from amends.v1.registry_service_pb2 import ListParticipantsRequest
from amends.v1.saga_definition_pb2 import STEP_KIND_READ_ONLY
from amends_coordinator.definitions.errors import InvalidDefinitionError
from amends_coordinator.definitions.protobuf.participant_types import TypeSource
from amends_coordinator.definitions.protobuf.schema import BUILTIN_FILES, Schema
from amends_coordinator.definitions.validation.registration import resolve
from amends_coordinator.ledger.factory import upgrade
from tests.support.definitions.protos import compile_protos
from tests.support.definitions.samples import participants
from tests.support.teams import (
    B_PROTO,
    COMMON,
    EDITS,
    PAY,
    STORE,
    a_definition,
    a_files,
    b_definition,
    b_files,
    definition,
    order,
    refusal,
    step,
    two_teams,
    waiting_definition,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.security, pytest.mark.slow]

ITEM = Any(type_url="/a.v1.Item")


def source(name, files, service):
    return TypeSource(name, files, frozenset([service]), lambda other: other.startswith(f"{name}."))


def both_teams():
    """Team A's step comes first, and its file imports team B's."""
    put = step("put", f"{STORE}/Put", "READ_ONLY", copies=())
    return definition("both", put, step("charge", f"{PAY}/Charge", "COMPENSATABLE"), step("ship", f"{PAY}/Ship"))


@pytest.mark.parametrize("edit", EDITS)
def test_copy_at_another_participant_changes_no_definition(edit):
    a = source("a", a_files(edit), STORE)
    b = source("b", b_files(), PAY)
    assert resolve(b_definition(), announced=[a, b]) == resolve(b_definition(), announced=[b])
    with pytest.raises(InvalidDefinitionError, match="no participant that may serve"):
        resolve(b_definition(), announced=[a])


@pytest.mark.parametrize("edit", sorted(EDITS.keys() - {"conflicting shared type"}))
def test_definition_that_calls_both_teams_takes_each_package_from_its_owner(edit):
    resolved = resolve(both_teams(), announced=[source("a", a_files(edit), STORE), source("b", b_files(), PAY)])
    files = {file.name: file for file in resolved.descriptors.file}
    own = {file.name: file for file in resolve(b_definition(), announced=participants(b_files())).descriptors.file}
    assert files["b.proto"] == own["b.proto"]
    assert resolved.steps[1].compensation.method == f"{PAY}/Refund"
    assert Schema(resolved.descriptors).message("common.Money").fields_by_name["pin"].GetOptions().debug_redact


def test_definition_that_calls_both_teams_needs_compatible_shared_types():
    announced = [source("a", a_files("conflicting shared type"), STORE), source("b", b_files(), PAY)]
    with pytest.raises(InvalidDefinitionError, match=r"'common\.Money' is incompatible"):
        resolve(both_teams(), announced=announced)


def test_shared_type_keeps_a_mark_that_only_one_called_participant_has():
    unmarked = compile_protos(
        common=COMMON.replace(" [debug_redact = true]", ""),
        a='package a.v1; import "common.proto"; service Store { rpc Put(common.Money) returns (common.Money); }',
    )
    resolved = resolve(both_teams(), announced=[source("a", unmarked, STORE), source("b", b_files(), PAY)])
    assert Schema(resolved.descriptors).message("common.Money").fields_by_name["pin"].GetOptions().debug_redact


def test_type_that_no_step_uses_comes_from_its_namespace():
    written = waiting_definition("b-wait")
    written.input_type = "b.v1.Order"
    a = source("a", a_files("no marks"), STORE)
    b = source("b", b_files(), PAY)
    assert resolve(written, announced=[a, b]) == resolve(written, announced=[b])
    with pytest.raises(InvalidDefinitionError, match="send the file"):
        resolve(written, announced=[a])


def test_company_prefix_does_not_make_a_copy_trusted():
    def importer(team, package, mark):
        files = compile_protos(
            order=f"package acme.b.types; message Order {{ string card = 1 {mark}; }}",
            api=f'package {package}; import "order.proto"; message M {{ b.types.Order order = 1; }}'
            "service Api { rpc Put(M) returns (M); }",
        )
        return source(team, files, f"{package}.Api")

    a = importer("acme.a", "acme.a.v1", "")
    b = importer("acme.b", "acme.b.v1", "[debug_redact = true]")
    written = waiting_definition("b-wait")
    written.input_type = "acme.b.types.Order"

    with pytest.raises(InvalidDefinitionError, match="send the file"):
        resolve(written, announced=[a])

    for announced in ([a, b], [b, a]):
        schema = Schema(resolve(written, announced=announced).descriptors)
        assert schema.message(written.input_type).fields[0].GetOptions().debug_redact


def test_edited_well_known_type_is_not_stored_under_a_shared_version():
    written = waiting_definition("wait")
    edited = written.descriptors.file.add()
    edited.CopyFrom(BUILTIN_FILES["google/protobuf/empty.proto"])
    edited.message_type[0].field.add(name="x", number=1, type=FieldDescriptorProto.TYPE_STRING, label="LABEL_OPTIONAL")
    assert resolve(written) == resolve(waiting_definition("wait"))


async def test_conflicts_are_refused_only_within_a_team(site):
    async with two_teams(site) as teams:
        await teams.announce_a("conflicting type")
        assert "no participant that may serve" in await refusal(teams["operator"].register(b_definition()))
        await teams.announce_b()
        await teams.announce_a("conflicting method")
        other = compile_protos(common=COMMON.replace("int64", "string"), b=B_PROTO.replace("Pay", "Bill"))
        refused = await refusal(teams["b"].announce("b-bill", "b.v1.Bill", other, teams.b_server))
        assert "incompatible with participant 'b-pay'" in refused


async def test_team_may_register_a_differing_type_that_its_methods_do_not_reach(site):
    async with two_teams(site) as teams:
        await teams.announce_b()
        proto = 'package b.v1; import "common.proto"; message No {} service Bill { rpc Go(No) returns (No); }'
        other = compile_protos(common=COMMON.replace("int64", "string"), b=proto)

        await teams["b"].announce("b-bill", "b.v1.Bill", other, teams.b_server)

        listed = await teams["operator"].registry.ListParticipants(ListParticipantsRequest())
        assert [participant.name for participant in listed.participants] == ["b-bill", "b-pay"]


async def test_only_its_owner_or_an_operator_replaces_a_default_version(site):
    async with two_teams(site) as teams:
        await teams.announce_a()
        await teams.announce_b()
        b = teams["b"]
        operator = teams["operator"]
        await b.register(b_definition())
        second = await b.register(b_definition(timeout_s=2))
        for principal, written in (("by-name", waiting_definition("b-order")), ("a-wide", a_definition("b-order"))):
            assert "may not replace it" in await refusal(teams[principal].register(written, make_default=True))
        assert "may not replace it" in await refusal(teams["by-name"].register(waiting_definition("b-order")))
        await teams["a-wide"].register(a_definition("b-order"))
        assert await b.default_version("b-order") == second.version

        await operator.register(b_definition(timeout_s=2), make_default=True)
        await b.register(b_definition(timeout_s=2), make_default=True)
        third = await b.register(b_definition(timeout_s=3))
        assert "an operator chose" in await refusal(b.register(b_definition(timeout_s=3), make_default=True))
        assert await b.default_version("b-order") == second.version
        await operator.register(b_definition(timeout_s=3))
        assert await b.default_version("b-order") == third.version


async def test_rules_hold_after_a_restart_on_rows_without_an_owner(site, tmp_path):
    upgrade(url := f"sqlite:///{tmp_path / 'ledger.db'}")
    async with two_teams(site, ledger_url=url) as teams:
        await teams.announce_a("compensation")
        await teams.announce_b()
        first = await teams["operator"].register(b_definition())

    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database, database:
        database.execute("UPDATE saga_definition SET default_owner = '', default_rank = 0")
    async with two_teams(site, ledger_url=url) as teams:
        assert "may not replace" in await refusal(teams["by-name"].register(waiting_definition("b-order")))
        await teams["a-wide"].register(a_definition("b-order"))
        assert await teams["b"].default_version("b-order") == first.version

        second = await teams["b"].register(b_definition(timeout_s=2))
        assert await teams["b"].default_version("b-order") == second.version
        assert second.steps[0].compensation.method == f"{PAY}/Refund"


@pytest.mark.parametrize("is_running", [True, False])
async def test_step_cannot_name_the_participant_of_another_team(site, is_running):
    async with two_teams(site) as teams:
        a = teams["a"]
        await teams.announce_a()
        if is_running:
            await teams.announce_b()
        await a.register(a_definition("a-own", 'participant: "a-store"'))
        await a.register(a_definition("a-later", 'participant: "a-not-started"'))
        await a.register(a_definition("a-chosen", 'participant_input: "owner"'))
        await a.start("a-chosen", Any(type_url=ITEM.type_url, value=b"\n\x07a-store"))
        named = a_definition("a-named", 'participant: "b-pay"')
        own = await a.open("a-open")
        options = {"kind": STEP_KIND_READ_ONLY, "participant": "b-pay"}
        execute = pb.ExecuteStepRequest(**own, step="s", method=f"{STORE}/Put", request=ITEM, options=options)
        announce = pb.AnnounceStepRequest(
            **own, step="e", compensation={"method": f"{STORE}/Undo"}, participant="b-pay"
        )

        for call in (
            a.register(named),
            a.start("a-chosen", Any(type_url=ITEM.type_url, value=b"\n\x05b-pay")),
            a.sagas.ExecuteStep(execute),
            a.sagas.AnnounceStep(announce),
            a.sagas.CommitSaga(pb.CommitSagaRequest(**own, steps=named.steps)),
        ):
            assert await refusal(call) == "PERMISSION_DENIED: participant 'b-pay' serves no service that a may call"


async def test_effect_needs_only_the_grant_of_its_compensation(site):
    async with two_teams(site) as teams:
        await teams.announce_a()
        request = pb.AnnounceStepRequest(
            **await teams["a"].open("a-open"), step="e", compensation={"method": f"{STORE}/Undo"}
        )
        assert (await teams["a"].sagas.AnnounceStep(request)).intent.step == "e"


async def test_other_addresses_do_not_close_a_channel_in_use(site, monkeypatch):
    monkeypatch.setattr("amends_coordinator.calls.channels.MAX_CHANNELS", 1)
    async with two_teams(site) as teams:
        await teams.announce_a()
        await teams.announce_b()
        await teams["a"].register(a_definition())
        await teams["b"].register(definition("b-ship", step("ship", f"{PAY}/Ship")))
        await teams["b"].start("b-ship", order("crowd"), saga_id="b-1")
        await eventually(lambda: teams.b_server.waiting, what="the call arrives")
        await teams["a"].start("a-put", ITEM, wait_s=20)
        teams.b_server.released.set()
        await teams["b"].start("b-ship", order("crowd"), saga_id="b-1", wait_s=20)

        assert len(teams.a_server.calls) == 1
        assert len(teams.b_server.calls) == 1


async def test_saga_ids_grant_reserves_ids(site):
    async with two_teams(site) as teams:
        await teams["a"].register(waiting_definition("a-wait"))
        empty = Any(type_url="/google.protobuf.Empty")
        for call in (teams["a"].start("a-wait", empty, saga_id="b-1"), teams["a"].open("a-open", "b-1")):
            assert "`saga_ids` grant" in await refusal(call)
        await teams["b"].open("b-open", "b-1")
        await teams["b"].open("b-open", "unreserved")
        await teams["operator"].start("a-wait", empty, saga_id="b-2")


async def test_initiator_without_calls_can_change_a_definition_that_only_waits(site):
    """After an upgrade the default has no owner. Here it has another, as when JWT subjects share a grant."""
    async with two_teams(site) as teams:
        await teams["b"].register(waiting_definition("b-wait"))
        changed = waiting_definition("b-wait")
        changed.timeout.seconds = 2
        version = (await teams["by-name"].register(changed)).version
        assert await teams["b"].default_version("b-wait") == version
        await teams["operator"].register(waiting_definition("b-wait"), make_default=True)
        assert "an operator chose" in await refusal(teams["by-name"].register(changed))
