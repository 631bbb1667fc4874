"""API behaviour that depends on the database: request statuses and health during a restart."""

import asyncio

import pytest
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2, health_pb2_grpc

from amends.v1 import saga_service_pb2 as pb
from amends_coordinator.grpc_api.server import OPERATOR_SERVICE, SAGA_SERVICE
from amends_coordinator.grpc_api.validation import FIRST_SECOND, LAST_SECOND, encoded_token
from tests.coordinator.grpc_api.conftest import start_request
from tests.support.api.refusals import refused
from tests.support.api.samples import errand
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

TEXTS = ["a\0b", "я🙂", "%_\\'", "a" * 5_000, encoded_token("0/a"), encoded_token(f"{LAST_SECOND}999999/\x01")]
VALID = {"saga_id": "s-1", "dead_letter_id": "s-1/a/action/1", "reason": "test", "resolution": 1, "wait_timeout": {}}


def edge_values(field):
    if field.type == field.TYPE_STRING:
        return TEXTS
    if field.type in (field.TYPE_INT32, field.TYPE_INT64):
        return [-1, 2**31 - 1]
    if field.name == "labels":
        return [{"a": text} for text in TEXTS]
    if field.message_type is pb.ListSagasRequest.DESCRIPTOR:
        return [{inner.name: value} for inner in field.message_type.fields for value in edge_values(inner)]
    if field.message_type is not None and field.message_type.name in ("Timestamp", "Duration"):
        return [{"seconds": seconds} for seconds in (FIRST_SECOND, -1, 316_000_000, LAST_SECOND, 2**63 - 1)]
    return []


async def statuses(coordinator):
    """Set each field of each unary request to each edge value, and return the status codes."""
    await coordinator.sagas.RegisterSagaDefinition(pb.RegisterSagaDefinitionRequest(definition=errand()))
    valid = VALID | {"definition_name": "errand", "input": start_request().input}
    found = {}
    for method in (*SAGA_SERVICE.methods, *OPERATOR_SERVICE.methods):
        fields = method.input_type.fields_by_name
        invoke = coordinator.channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")
        for field in () if method.server_streaming else fields.values():
            for number, value in enumerate(edge_values(field)):
                given = {name: valid[name] for name in fields if name in valid} | {field.name: value}
                if method.name == "StartSaga" and field.name != "saga_id":
                    given["saga_id"] = ""  # a new saga, so that its fields are stored
                request = GetMessageClass(method.input_type)(**given)
                found[method.name, field.name, number] = (await invoke(request.SerializeToString()).code()).name
    return found


@pytest.mark.slow
async def test_edge_values_get_the_same_status_on_both_databases(tmp_path, postgres_ledger):
    async with in_process_coordinator(tmp_path) as coordinator:
        sqlite = await statuses(coordinator)
    async with in_process_coordinator(tmp_path, ledger_url=postgres_ledger) as coordinator:
        assert await statuses(coordinator) == sqlite
    assert set(sqlite.values()) <= {"OK", "INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "UNIMPLEMENTED"}
    assert sqlite["RetryDeadLetter", "dead_letter_id", 0] == sqlite["AbortSaga", "reason", 0] == "INVALID_ARGUMENT"


@pytest.mark.slow
@pytest.mark.crash
async def test_liveness_stays_serving_through_a_postgresql_restart(tmp_path, postgres, postgres_ledger):
    serving = health_pb2.HealthCheckResponse.SERVING
    async with in_process_coordinator(
        tmp_path, ledger_url=postgres_ledger, lease_ttl_s=3, heartbeat_interval_s=0.3
    ) as coordinator:
        health = health_pb2_grpc.HealthStub(coordinator.channel)

        async def is_serving(name):
            return (await health.Check(health_pb2.HealthCheckRequest(service=name), timeout=20)).status == serving

        watch = health.Watch(health_pb2.HealthCheckRequest(service="liveness"))
        assert (await watch.read()).status == serving

        change = asyncio.ensure_future(watch.read())
        postgres.kill()
        try:
            while await is_serving("readiness"):
                await pause()
        finally:
            postgres.start()

        while not await is_serving("readiness"):
            assert await is_serving("liveness")
            assert (await coordinator.sagas.ListSagas(pb.ListSagasRequest()).code()).name in {"OK", "UNAVAILABLE"}
            await pause()

        assert not change.done(), "liveness changed or the connection was closed"
        change.cancel()
        assert (await refused(coordinator.sagas.GetSaga(pb.GetSagaRequest(saga_id="s")))).reason == "SAGA_NOT_FOUND"
