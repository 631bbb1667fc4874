"""A worker's schedule needs the grants to start its sagas. The last test runs one embedded and blocking instead."""

import asyncio
import threading
from datetime import datetime, timedelta

import pytest

from amends import ParticipantServer, Schedule, Service, SyncRunningSaga, embedded_sync
from amends._payloads.protos.descriptors import descriptor_set
from amends.v1.registry_service_pb2 import RegisterParticipantRequest
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.schedule_options_pb2 import schedules
from amends_coordinator.auth.principals import create_token
from tests.support.api.refusals import refused
from tests.support.scenarios.schedules import miss_three_days

pytestmark = [pytest.mark.security, pytest.mark.slow]

books = Service("grants.Books", barrier=False)
WORKER = {"roles": ["initiator", "participant"], "participants": ["books"], "serves": [books.name]}
done = {}
all_done = threading.Event()


@books.step(read_only=True)
def tenants() -> list[int]:
    return [1, 2]


@books.step
def record(tenant: int, tick: datetime) -> None:
    done[tenant] = f"{tick:%H:%M} {tick.tzinfo}"
    if len(done) == 2:
        all_done.set()


@books.saga(timeout=timedelta(hours=1), schedule=Schedule("30 0 * * *", "Asia/Tokyo", for_each=tenants))
def close(saga: SyncRunningSaga, tenant: int, tick: datetime) -> None:
    saga.retriable(record(tenant, tick))


@pytest.fixture
def overdue(monkeypatch):
    """Date the first deployment back, so that the latest tick is due at once."""
    miss_three_days(monkeypatch)
    done.clear()
    all_done.clear()


async def test_registration_needs_the_grants_to_start_and_a_valid_schedule(site):
    grants = {
        "no-saga": {"definitions": ["close_tick"], "saga_ids": ["close-*"]},
        "no-tick": {"definitions": ["close"], "saga_ids": ["close-*"]},
        "no-ids": {"definitions": ["close*"]},
        "worker": {"definitions": ["close*"], "saga_ids": ["close-*"]},
    }
    for name, granted in grants.items():
        site.tokens[name] = create_token(site.auth_file, name=name, **WORKER, **granted)
    request = RegisterParticipantRequest(
        name="books",
        services=[books.name],
        descriptors=descriptor_set([books.descriptor.file]),
        instance={"instance_id": "one", "address": "127.0.0.1:1"},
    )

    async def refusal(token):
        async with site.channel(token) as channel:
            return (await refused(RegistryServiceStub(channel).RegisterParticipant(request))).reason

    async with site.coordinator():
        for token in ("no-saga", "no-tick", "no-ids"):
            assert await refusal(token) == "PERMISSION_DENIED"

        request.descriptors.file[-1].service[0].options.Extensions[schedules][0].zone = "Nowhere"
        assert await refusal("worker") == "INVALID_REQUEST"


async def test_worker_with_grants_runs_each_tenant(site, overdue):
    site.tokens["worker"] = create_token(
        site.auth_file, name="worker", calls=[books.name], definitions=["close*"], saga_ids=["close-*"], **WORKER
    )

    async with site.coordinator():
        credentials = site.credentials("worker", "vault")
        server = ParticipantServer(
            "books", coordinator=site.address, credentials=credentials, server_credentials=credentials.for_server()
        )
        server.add(books)
        async with server:
            assert await asyncio.to_thread(all_done.wait, 120)

    assert done == dict.fromkeys((1, 2), "00:30 Asia/Tokyo")


def test_embedded_application_runs_each_tenant(tmp_path, overdue):
    with embedded_sync(f"sqlite:///{tmp_path}/sagas.db", services=[books], name="books"):
        assert all_done.wait(120)

    assert done == dict.fromkeys((1, 2), "00:30 Asia/Tokyo")
