"""A viewer lists schedules, an operator runs one, and an initiator puts those of its keys. Each change is audited."""

from datetime import timedelta

import pytest

from amends import RunningSaga, Service
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import DeleteScheduleRequest, PutScheduleRequest, RegisterSagaDefinitionRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.auth.principals import create_token
from tests.support.api.refusals import refused
from tests.support.scenarios.schedules import books, books_worker

pytestmark = [pytest.mark.security, pytest.mark.slow]


async def test_roles_and_audit(site):
    grants = {"definitions": ["reconcile"], "participants": ["books"], "calls": [books.name], "serves": [books.name]}
    site.tokens["worker"] = create_token(site.auth_file, name="worker", roles=["initiator", "participant"], **grants)
    credentials = site.credentials("worker", "vault")
    request = pb.RunScheduleRequest(name="reconcile", reason="asked for")

    async with (
        site.coordinator(),
        books_worker(site.address, credentials=credentials, server_credentials=credentials.for_server()) as server,
        site.channel("viewer") as viewer_channel,
        site.channel("worker") as worker_channel,
        site.channel("operator") as operator_channel,
    ):
        viewer, worker, operator = map(OperatorServiceStub, (viewer_channel, worker_channel, operator_channel))
        await server.announced()

        assert (await viewer.ListSchedules(pb.ListSchedulesRequest())).schedules[0].name == "reconcile"
        for call in (
            worker.ListSchedules(pb.ListSchedulesRequest()),
            worker.RunSchedule(request),
            viewer.RunSchedule(request),
        ):
            assert (await refused(call)).reason == "PERMISSION_DENIED"

        assert (await operator.RunSchedule(request)).started_saga_ids
        entries = (await viewer.ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
        assert [entry.actor for entry in entries if entry.verb == "RunSchedule"] == ["operator"]


async def test_schedule_of_a_key_needs_the_grants_to_start_its_sagas(site):
    mail = Service("grants.Mail", barrier=False)

    @mail.saga(timeout=timedelta(hours=1))
    async def digest(saga: RunningSaga, customer: str) -> None: ...

    grants = {
        "other-saga": {"definitions": ["order"]},
        "other-key": {"definitions": ["digest"], "saga_ids": ["digest-*-bolt"]},
        "acme": {"definitions": ["digest"], "saga_ids": ["digest-*-acme"]},
    }
    for name, granted in grants.items():
        site.tokens[name] = create_token(site.auth_file, name=name, roles=["initiator"], **granted)
    put = PutScheduleRequest(definition_name="digest", key="acme", cron="@daily", zone="UTC")
    delete = DeleteScheduleRequest(definition_name="digest", key="acme")

    async with site.coordinator(), site.channel("operator") as operator, site.channel("acme") as channel:
        registration = RegisterSagaDefinitionRequest(definition=digest.definition())
        await SagaServiceStub(operator).RegisterSagaDefinition(registration)
        acme = SagaServiceStub(channel)
        await acme.PutSchedule(put)

        for token in ("viewer", "other-saga", "other-key"):
            async with site.channel(token) as other:
                assert (await refused(SagaServiceStub(other).PutSchedule(put))).reason == "PERMISSION_DENIED"
                assert (await refused(SagaServiceStub(other).DeleteSchedule(delete))).reason == "PERMISSION_DENIED"
        without_key = DeleteScheduleRequest(definition_name="digest", reason="gone")
        assert (await refused(acme.DeleteSchedule(without_key))).reason == "PERMISSION_DENIED"

        assert (await acme.DeleteSchedule(delete)).deleted
        entries = (await OperatorServiceStub(operator).ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
        assert [entry.actor for entry in entries if entry.verb.endswith("Schedule")] == ["acme", "acme"]
