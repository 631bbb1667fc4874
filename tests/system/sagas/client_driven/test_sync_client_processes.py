"""Real client processes that use threads, fork and get killed."""

import inspect
import os
import signal
import subprocess
import sys

import pytest

import amends
from amends import Committed, Compensated, ParticipantServer, current_step
from tests.support.client.orders import Store
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.sagas.client_driven import sync_programs


@pytest.fixture
async def store(tmp_path):
    store = Store()
    async with in_process_coordinator(tmp_path) as store.coordinator:
        server = ParticipantServer("store", coordinator=store.coordinator.address)
        server.add(store.service)
        async with server:
            await server.announced()
            yield store


async def run_program(name, store, folder):
    command = (sys.executable, "-m", sync_programs.__name__, name, store.coordinator.address, folder)
    async with spawn_async(*command, cwd=CHECKOUT, stderr=subprocess.PIPE) as process:
        errors = (await process.communicate())[1].decode()
    assert process.returncode == 0, errors
    assert "Traceback" not in errors, errors


@pytest.mark.exhaustive
@pytest.mark.crash
async def test_client_is_killed_at_every_point(store, tmp_path):
    """S3, S4, L1: a five-step saga ends with all of its effects or none, without an operator."""
    client = store.coordinator.client
    killed = set()

    async def kill_client(item):
        point, pid = current_step().saga_id.split(".")
        if point == f"during-{item.name}" and pid not in killed:
            killed.add(pid)
            os.kill(int(pid), signal.SIGKILL)

    store.on_take = kill_client
    await run_program("kills", store, tmp_path)
    ends = {}
    async for saga in client.list():
        end = await client.handle("any", saga.saga_id).wait()
        hotel = tmp_path / saga.saga_id
        if hotel.exists() and hotel.read_text() not in store.undone:
            store.apply(hotel.read_text(), "hotel")
        await store.check(end)
        assert not (await client.get(saga.saga_id)).dead_letters
        ends[saga.saga_id.split(".")[0]] = type(end)

    committed = ("after-commit", "during-ship", "during-notify")
    assert ends == {point: Committed if point in committed else Compensated for point in sync_programs.KILL_POINTS}


@pytest.mark.slow
async def test_one_client_serves_threads_and_forked_children(store, tmp_path):
    await run_program("threads_and_forks", store, tmp_path)
    assert store.names("parent") == ["a", "b"]


@pytest.mark.slow
async def test_processes_share_an_attached_saga(store, tmp_path):
    await run_program("attached", store, tmp_path)
    assert store.names("shared") == ["a", "b", "c", "ship"]


@pytest.mark.parametrize("name", ["SagaClient", "SagaHandle", "OpenSaga", "AttachedSaga"])
def test_sync_class_has_every_method_and_argument(name):
    def methods(cls):
        return {
            member: [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]
            for member, function in inspect.getmembers(cls, inspect.isfunction)
            if not member.startswith("_") or (name, member) == ("SagaClient", "__init__")
        }

    assert methods(getattr(amends, f"Sync{name}")) == methods(getattr(amends, name))
