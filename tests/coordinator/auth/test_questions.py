"""Only a caller who may signal a saga can ask it, and other readers get its replies masked."""

import pytest

from amends import ParticipantServer, PermissionDeniedError
from amends.v1 import saga_service_pb2 as pb
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.auth.principals import create_token
from tests.support.api.refusals import refused
from tests.support.scenarios.questions import BOUND, buy, desk, printer, sell

pytestmark = [pytest.mark.security, pytest.mark.slow]


async def test_initiator_gets_its_whole_reply_and_a_viewer_does_not(site):
    services = [desk.name, printer.name]
    grants = {"roles": ["initiator", "participant"], "calls": services, "serves": services, "participants": ["desk"]}
    site.tokens["worker"] = create_token(site.auth_file, name="worker", definitions=["sell"], **grants)
    site.tokens["web"] = create_token(site.auth_file, name="web", roles=["initiator"], definitions=["sell"])

    async with site.coordinator():
        credentials = site.credentials("worker", "vault")
        server = ParticipantServer(
            "desk", coordinator=site.address, credentials=credentials, server_credentials=credentials.for_server()
        )
        server.add(desk)
        server.add(printer)
        async with server, site.client("worker") as worker, site.client("web") as web:
            await server.announced()
            await worker.start(sell(), saga_id="s")
            assert (await web.ask("s", buy, "ann", event_id="a", timeout=BOUND)).code == "canary"

        for token in ("viewer", "other-initiator", "vault"):
            async with site.client(token) as client, site.channel(token) as channel:
                with pytest.raises(PermissionDeniedError):
                    await client.ask("s", buy, "ann", event_id="a")
                wait = SagaServiceStub(channel).WaitSaga(pb.WaitSagaRequest(saga_id="s", step="buy__reply_1"))
                assert (await refused(wait)).reason == "PERMISSION_DENIED"

        async with site.channel("viewer") as channel:
            sagas = SagaServiceStub(channel)
            saga = await sagas.GetSaga(pb.GetSagaRequest(saga_id="s"))
            history = await sagas.GetSagaHistory(pb.GetSagaHistoryRequest(saga_id="s"))
        for shown in (saga.SerializeToString(), history.SerializeToString()):
            assert b"buy__reply_1" in shown
            assert b"canary" not in shown
