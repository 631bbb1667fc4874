"""`SagaService`: definitions, starts, waits and lists."""

import asyncio

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

from amends.v1 import saga_definition_pb2, saga_pb2
from amends.v1 import saga_service_pb2 as pb
from amends_coordinator.core.model.ids import DefinitionVersion, Instant, SagaId
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.definitions.validation.registration import resolve
from amends_coordinator.grpc_api.validation import encoded_token
from scenario.v1 import scenario_pb2
from tests.coordinator.grpc_api.conftest import PAYLOAD_LIMIT_BYTES, Served, start_request
from tests.support.api.refusals import refused
from tests.support.api.samples import errand
from tests.support.waiting import eventually

Code = grpc.StatusCode
PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


async def test_registered_definition_is_resolved_and_readable(served: Served) -> None:
    registered = await served.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest(definition=errand()))
    found = await served.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name="errand"))
    assert found.definition == registered.definition
    assert found.definition.steps[0].compensation.method == "scenario.v1.StepService/Undo"
    exact = pb.GetSagaDefinitionRequest(name="errand", version=found.definition.version)
    assert (await served.sagas.GetSagaDefinition(exact)).definition == registered.definition


async def test_definition_may_use_participant_descriptors(served: Served) -> None:
    await served.announce()
    request = pb.RegisterSagaDefinitionRequest(definition=errand(with_files=False))
    registered = await served.sagas.RegisterSagaDefinition(request)
    assert "scenario/v1/scenario.proto" in {file.name for file in registered.definition.descriptors.file}


async def test_registering_known_content_keeps_the_default_version(served: Served) -> None:
    first = await served.register()
    changed = errand()
    changed.timeout.CopyFrom(Duration(seconds=5))
    served.clock.advance(1)
    second = await served.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest(definition=changed))
    served.clock.advance(1)
    assert await served.register() == first
    started = await served.sagas.StartSaga(start_request())
    assert started.saga.definition_version == second.definition.version != first


async def test_registering_old_content_after_restart_keeps_the_default(served: Served) -> None:
    first = errand()
    second = errand()
    second.timeout.CopyFrom(Duration(seconds=5))

    newest = ""
    for created_s, written in enumerate((first, second)):
        resolved = resolve(written)
        newest = resolved.version
        content = resolved.SerializeToString(deterministic=True)
        earlier = StoredDefinition(
            name="errand", version=DefinitionVersion(newest), content=content, created_time=Instant(created_s)
        )
        await served.ledger.put_definition(earlier)

    assert await served.register() != newest
    assert (await served.sagas.StartSaga(start_request())).saga.definition_version == newest


async def test_definitions_are_listed_newest_first(served: Served) -> None:
    for number in range(20):
        served.clock.advance(1)
        await served.register(f"errand-{number}")
    served.clock.advance(1)
    damaged = StoredDefinition(
        name="damaged", version=DefinitionVersion("00"), content=b"\xff", created_time=served.clock.now()
    )
    await served.ledger.put_definition(damaged)
    first = await served.sagas.ListSagaDefinitions(pb.ListSagaDefinitionsRequest(page_size=19))
    rest = await served.sagas.ListSagaDefinitions(
        pb.ListSagaDefinitionsRequest(page_size=19, page_token=first.next_page_token)
    )

    listed = [*first.definitions, *rest.definitions]
    assert [each.name for each in listed] == [f"errand-{number}" for number in range(19, -1, -1)]
    assert rest.next_page_token == ""

    whole = (await served.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name="errand-3"))).definition
    whole.ClearField("descriptors")
    assert listed[16] == whole


async def test_large_definitions_shorten_the_page(served: Served) -> None:
    """Covers L2."""
    content = saga_definition_pb2.SagaDefinition(output_type="x" * 700_000).SerializeToString()
    for number in range(20):
        big = StoredDefinition(
            name=f"big-{number}", version=DefinitionVersion("0" * 16), content=content, created_time=Instant(number)
        )
        await served.ledger.put_definition(big)

    names: list[str] = []
    request = pb.ListSagaDefinitionsRequest()
    while not names or request.page_token:
        page = await served.sagas.ListSagaDefinitions(request)
        names += [each.name for each in page.definitions]
        request.page_token = page.next_page_token

    assert names == [f"big-{number}" for number in range(19, -1, -1)]


async def test_invalid_definition_page_token_is_refused(served: Served) -> None:
    for token in ("x", encoded_token("1/order"), encoded_token("1/order/zz")):
        refusal = await refused(served.sagas.ListSagaDefinitions(pb.ListSagaDefinitionsRequest(page_token=token)))
        assert refusal.code == Code.INVALID_ARGUMENT
        assert refusal.paths == ("page_token",)


async def test_invalid_definition_reports_every_violation(served: Served) -> None:
    definition = errand()
    definition.output_type = "scenario.v1.Nothing"
    definition.steps[0].action.method = "scenario.v1.StepService/Dance"
    definition.timeout.CopyFrom(Duration(seconds=-1))

    refusal = await refused(
        served.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest(definition=definition))
    )

    assert refusal.code == Code.INVALID_ARGUMENT
    assert refusal.reason == "INVALID_DEFINITION"
    assert {"output_type", "steps[0].action.method", "timeout"} <= set(refusal.paths)

    missing = await refused(served.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name="errand")))
    assert missing.code == Code.NOT_FOUND
    assert missing.reason == "DEFINITION_NOT_FOUND"
    assert missing.resource == "errand"


async def test_started_saga_keeps_input_labels_and_trace(served: Served) -> None:
    """Covers S11."""
    version = await served.register()
    request = start_request()
    request.labels["shop"] = "one"

    started = await served.sagas.StartSaga(request, metadata=(("traceparent", PARENT), ("tracestate", "a=1")))
    saga = (await served.sagas.GetSaga(pb.GetSagaRequest(saga_id="s-1"))).saga

    assert started.started
    assert saga.rewind_allowed
    saga.ClearField("rewind_allowed")  # Only a read that loads the dead letters sets it.
    assert started.saga == saga
    assert saga.state == saga_pb2.Saga.STATE_RUNNING
    assert saga.definition_version == version
    assert saga.traceparent == PARENT
    assert dict(saga.labels) == {"shop": "one"}
    assert saga.input == request.input
    assert served.runner.started[0].tracestate == "a=1"


async def test_saga_id_is_generated_when_empty(served: Served) -> None:
    await served.register()
    first, second = [await served.sagas.StartSaga(start_request("")) for _ in range(2)]
    assert first.started
    assert second.started
    assert len({first.saga.saga_id, second.saga.saga_id, ""}) == 3


async def test_repeated_start_returns_the_existing_saga(served: Served) -> None:
    """Covers S9."""
    await served.register()
    await served.sagas.StartSaga(start_request())
    again = await served.sagas.StartSaga(start_request())
    assert not again.started
    await served.runner.end("s-1")
    ended = await served.sagas.StartSaga(start_request())
    assert ended.started is False
    assert ended.saga.state == saga_pb2.Saga.STATE_COMMITTED


async def test_repeated_start_ignores_a_newer_definition_version(served: Served) -> None:
    version = await served.register()
    await served.sagas.StartSaga(start_request())
    newer = errand()
    newer.input_type = "scenario.v1.DoFindableRequest"
    served.clock.advance(1)
    await served.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest(definition=newer))
    again = await served.sagas.StartSaga(start_request())

    assert again.started is False
    assert again.saga.definition_version == version

    fresh = await refused(served.sagas.StartSaga(start_request("s-2")))
    assert fresh.reason == "INVALID_PAYLOAD"
    assert fresh.paths == ("input",)


async def test_input_must_choose_a_participant(served: Served) -> None:
    """A repeated start of a saga from an earlier version, which had no such rule, still succeeds."""
    await served.register()
    nameless = scenario_pb2.DoRequest(name="Bank A", amount=10)

    await served.sagas.StartSaga(start_request(payload=nameless))
    choosing = pb.RegisterSagaDefinitionRequest(definition=errand(participant_input="name"))
    served.clock.advance(1)
    await served.sagas.RegisterSagaDefinition(choosing)
    refusal = await refused(served.sagas.StartSaga(start_request("s-2", payload=nameless)))

    assert refusal.code == Code.INVALID_ARGUMENT
    assert refusal.reason == "INVALID_PAYLOAD"
    assert refusal.paths == ("input.name",)
    assert len(served.runner.started) == 1
    assert not (await served.sagas.StartSaga(start_request(payload=nameless))).started

    good = scenario_pb2.DoRequest(name="bank-a", amount=10)
    assert (await served.sagas.StartSaga(start_request("s-2", payload=good))).started


@pytest.mark.parametrize("difference", ["input", "type", "definition"])
async def test_id_in_use_is_refused(served: Served, difference: str) -> None:
    """Covers S9."""
    await served.register()
    await served.register("other")

    await served.sagas.StartSaga(start_request())
    others = {
        "input": start_request(payload=scenario_pb2.DoRequest(name="a", amount=99)),
        "type": start_request(payload=scenario_pb2.FindRequest(name="a")),
        "definition": start_request(name="other"),
    }
    refusal = await refused(served.sagas.StartSaga(others[difference]))

    assert refusal.code == Code.ALREADY_EXISTS
    assert refusal.reason == "SAGA_ID_IN_USE"
    assert refusal.resource == "s-1"

    saga = (await served.sagas.GetSaga(pb.GetSagaRequest(saga_id="s-1"))).saga
    assert saga.definition_name == "errand"
    assert saga.input == start_request().input


async def test_concurrent_starts_create_one_saga(served: Served) -> None:
    await served.register()
    calls = [
        served.sagas.StartSaga(start_request(payload=scenario_pb2.DoRequest(name="a", amount=10 + 89 * (i % 2))))
        for i in range(50)
    ]
    answers = await asyncio.gather(*calls, return_exceptions=True)
    good = [answer for answer in answers if isinstance(answer, pb.StartSagaResponse)]
    assert sum(answer.started for answer in good) == 1
    assert len(good) == 25
    listed = await served.sagas.ListSagas(pb.ListSagasRequest())
    assert len(listed.sagas) == 1


async def test_equal_inputs_may_differ_in_encoding(served: Served) -> None:
    await served.register()
    await served.sagas.StartSaga(start_request())
    request = start_request()
    name = b"\x0a\x01a"
    amount = b"\x10\x0a"
    assert request.input.value == name + amount
    request.input.value = amount + name
    assert not (await served.sagas.StartSaga(request)).started


async def test_invalid_start_reports_every_field(served: Served) -> None:
    await served.register()
    request = start_request("a b", name="Errand", version="1")
    request.labels["Big"] = ""
    request.input.value = b"x" * (PAYLOAD_LIMIT_BYTES + 1)
    refusal = await refused(served.sagas.StartSaga(request))
    assert refusal.code == Code.INVALID_ARGUMENT
    assert refusal.reason == "INVALID_REQUEST"
    assert refusal.paths == ("saga_id", "definition_name", "definition_version", "input", "labels['Big']")
    assert not served.runner.started


@pytest.mark.parametrize(("type_name", "value"), [("scenario.v1.DoRequest", b"\xff\xff"), ("a.B", b"")])
async def test_wrong_or_corrupt_input_is_refused(served: Served, type_name: str, value: bytes) -> None:
    await served.register()
    request = start_request()
    request.input.type_url = f"type.googleapis.com/{type_name}"
    request.input.value = value
    refusal = await refused(served.sagas.StartSaga(request))
    assert refusal.code == Code.INVALID_ARGUMENT
    assert refusal.reason == "INVALID_PAYLOAD"
    assert refusal.paths == ("input",)
    assert not served.runner.started


async def test_unknown_saga_and_definition_are_not_found(served: Served) -> None:
    for call in (
        served.sagas.GetSaga(pb.GetSagaRequest(saga_id="s-9")),
        served.sagas.WaitSaga(pb.WaitSagaRequest(saga_id="s-9")),
    ):
        refusal = await refused(call)
        assert refusal.code == Code.NOT_FOUND
        assert refusal.reason == "SAGA_NOT_FOUND"
        assert refusal.resource == "s-9"
    refusal = await refused(served.sagas.StartSaga(start_request()))
    assert refusal.code == Code.NOT_FOUND
    assert refusal.reason == "DEFINITION_NOT_FOUND"


async def test_start_survives_client_disconnect(served: Served) -> None:
    """Covers S11."""
    await served.register()
    served.runner.unblocked.clear()
    call = served.sagas.StartSaga(start_request())
    answer = asyncio.ensure_future(call)
    await served.runner.arrived.wait()
    call.cancel()
    await asyncio.wait((answer,))
    served.runner.unblocked.set()
    await eventually(lambda: bool(served.runner.started), what="the start goes on")
    assert await served.ledger.load(SagaId("s-1")) is not None


async def test_wait_returns_when_the_saga_ends(served: Served) -> None:
    await served.register()
    await served.sagas.StartSaga(start_request())
    waiting = asyncio.ensure_future(served.sagas.WaitSaga(pb.WaitSagaRequest(saga_id="s-1")))
    await eventually(lambda: served.runner.waiting == 1, what="the call waits")
    assert not waiting.done()
    await served.runner.end("s-1")
    saga = (await waiting).saga
    assert saga.state == saga_pb2.Saga.STATE_COMMITTED
    assert saga.output.TypeName() == "scenario.v1.FindResponse"


async def test_wait_returns_the_current_state_on_timeout(served: Served) -> None:
    await served.register()
    await served.sagas.StartSaga(start_request())
    request = pb.WaitSagaRequest(saga_id="s-1", wait_timeout=Duration(nanos=1_000_000))
    assert (await served.sagas.WaitSaga(request)).saga.state == saga_pb2.Saga.STATE_RUNNING
    odd = pb.WaitSagaRequest(saga_id="s-1", wait_timeout=Duration(seconds=61))
    refusal = await refused(served.sagas.WaitSaga(odd))
    assert refusal.reason == "INVALID_REQUEST"
    assert refusal.paths == ("wait_timeout",)


async def test_sagas_are_paginated_without_gaps(served: Served) -> None:
    await served.register()
    for number in range(5):
        served.clock.advance(1)
        await served.sagas.StartSaga(start_request(f"s-{number}"))
    await served.runner.end("s-3")
    seen: list[list[str]] = []
    request = pb.ListSagasRequest(states=[saga_pb2.Saga.STATE_RUNNING], page_size=2)
    while True:
        page = await served.sagas.ListSagas(request)
        seen.append([saga.saga_id for saga in page.sagas])
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token

    assert seen == [["s-4", "s-2"], ["s-1", "s-0"]]
    assert len((await served.sagas.ListSagas(pb.ListSagasRequest())).sagas) == 5


async def test_invalid_list_request_reports_every_field(served: Served) -> None:
    request = pb.ListSagasRequest(page_size=1_001, page_token="x")
    request.states.append(saga_pb2.Saga.STATE_RUNNING)
    request.states.append(saga_pb2.Saga.STATE_UNSPECIFIED)
    refusal = await refused(served.sagas.ListSagas(request))
    assert refusal.paths == ("states[1]", "page_size", "page_token")


async def test_definition_is_required(served: Served) -> None:
    refusal = await refused(served.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest()))
    assert refusal.paths == ("definition",)
    empty = pb.RegisterSagaDefinitionRequest(definition=saga_definition_pb2.SagaDefinition())
    assert "name" in (await refused(served.sagas.RegisterSagaDefinition(empty))).paths
