"""A rental spends most of its life past its point of no return, while its processes are killed."""

import asyncio
from datetime import timedelta

import pytest

from amends import SagaClient
from tests.support.scenarios.processes import Process, coordinator
from tests.support.waiting import eventually, pause
from tests.system.sagas.functions.rental import Booking, Money, Note, Trip, query, rental

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

BOUND = timedelta(seconds=90)


@pytest.fixture
async def processes(tmp_path):
    def participant(name):
        arguments = [Booking.__module__, name, node.address, "{port}"]
        return Process(arguments, {"RENTAL_DATA": str(tmp_path)}, tmp_path / f"{name}.log", forked=True)

    node = coordinator(tmp_path)
    await node.start()
    desk = participant("desk")
    bank = participant("bank")
    try:
        await restart(desk, bank)
        yield node, desk, bank
    finally:
        for process in (node, desk, bank):
            await process.kill()


async def restart(*processes):
    for process in processes:
        await process.kill()
    for process in processes:
        await process.start()


async def reach(handle, status):
    async with asyncio.timeout(BOUND.total_seconds()):
        while not ((saga := await handle.get()).status == status and saga.suspended):
            assert not saga.dead_letters
            await pause(0.05)


async def test_a_rental_charges_once_and_releases_every_authorization(processes, tmp_path):
    """S3: a fallback follows only a step without an effect, and no kill repeats or loses an effect."""
    node, desk, bank = processes

    def effects(saga_id):
        rows = query(tmp_path, "SELECT effect FROM entry WHERE saga_id = ? ORDER BY rowid", saga_id)
        return [effect for (effect,) in rows]

    async def kill_after(effect, trip, *victims):
        """Send a signal, and kill between the effect that follows it and that effect's response."""
        (tmp_path / effect).touch()
        await driven.signal("trip", trip)
        await eventually(lambda: effect in effects("driven"), what=effect, bound_s=BOUND.total_seconds())
        for process in victims:
            await process.kill()
        (tmp_path / effect).unlink()
        await restart(*victims)

    async with SagaClient(node.address) as client:
        cancelled = await client.start(rental, Booking("van"), saga_id="cancelled")
        driven = await client.start(rental, Booking("coupe"), saga_id="driven")
        for handle in (cancelled, driven):
            await reach(handle, "waiting for licence")
        await restart(desk)

        await cancelled.signal("cancel", Note("plans have changed"))
        await driven.signal("licence", Note("valid"))
        assert (await cancelled.wait(BOUND)).failure.reason == "CANCELLED"
        await reach(driven, "on the road")

        await driven.signal("trip", Trip(days=2))
        await reach(driven, "extended by 2 days")
        await driven.signal("trip", Trip(days=30))
        await reach(driven, "not extended")

        await bank.kill()
        await kill_after("authorize 150 elsewhere", Trip(days=3), node)
        await reach(driven, "extended by 3 days")
        await bank.start()

        await kill_after("void 100", Trip(days=8, is_over=True), node, desk, bank)
        assert await driven.result(BOUND) == Money(400)
        saga = await driven.get()

    assert saga.status == "returned"
    assert not saga.unproven
    assert list(saga.dead_letters) == []
    assert effects("cancelled") == ["authorize 20", "remind", "void 20"]
    assert effects("driven") == [
        *("authorize 20", "remind", "authorize 300", "hand over"),
        *("authorize 100", "authorize 150 elsewhere", "charge 400"),
        *("void 150 elsewhere", "void 100", "void 300", "void 20"),
    ]
