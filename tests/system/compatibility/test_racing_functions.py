"""Saga functions with races, beside and after earlier releases. In 0.6.0, no wait begins during a step."""

import asyncio

import pytest
from typer.testing import CliRunner

from amends import SagaClient
from amends.cli.app import app
from amends_coordinator.ledger.factory import upgrade
from tests.support.release import migrate, python_path
from tests.support.scenarios import races
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.races import Note, calls, node_process, serving, start_blocked, worker_process
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(400)]

ORDER_CALLS = ["pack", "charge", "ship"]


async def signal_during(client, function, saga_id, call, *names):
    """Start a saga, and send it signals while a call is blocked."""
    handle = await start_blocked(client, function, saga_id, call)
    for name in names:
        await handle.signal(name, Note())
    return handle


@pytest.mark.sampled(1)
@pytest.mark.parametrize("released_parts", ["node and worker", "node", "worker"])
async def test_released_behaviour_holds_and_its_histories_replay(released_parts, release_0_6_0, tmp_path):
    released = {"PYTHONPATH": python_path(release_0_6_0)}
    ledger_url = f"sqlite:///{tmp_path / 'ledger.db'}"
    sagas = {"unseen": races.cancellable, "listening": races.cancellable, "paid": races.payable, "rental": races.rental}

    async with (
        node_process(tmp_path, ledger_url, **(released if "node" in released_parts else {})) as node,
        worker_process(tmp_path, node.address, **(released if "worker" in released_parts else {})),
        races.serving_steps(node.address),
        SagaClient(node.address) as client,
    ):
        handles = await asyncio.gather(
            signal_during(client, races.cancellable, "unseen", "pack", "cancel"),
            start_blocked(client, races.cancellable, "listening", "charge", text="rest"),
            signal_during(client, races.payable, "paid", "pack", "paid"),
            signal_during(client, races.rental, "rental", "remind", "extend", "paid"),
        )
        races.open_gates()
        await asyncio.gather(*map(races.awaits_close, handles))
    assert calls == {"unseen": ORDER_CALLS, "listening": ORDER_CALLS, "paid": ["pack", "receipt"], "rental": ["remind"]}

    async with (
        in_process_coordinator(tmp_path, ledger_url=ledger_url) as node,
        serving("functions", races.functions, node.address),
        races.serving_steps(node.address),
    ):
        outputs = [await races.close(node.client.handle(saga, saga_id)) for saga_id, saga in sagas.items()]
    assert outputs == ["shipped", "shipped", "packed paid", "extend paid"]
    assert not calls


async def start_batch(client, prefix):
    """Leave sagas in a step with a signal that they may not have seen, and return their functions by id."""
    batch = {
        f"{prefix}-charging": (races.cancellable, "charge", "cancel"),
        f"{prefix}-shipping": (races.cancellable, "ship", "cancel"),
        f"{prefix}-paid": (races.payable, "pack", "paid"),
        f"{prefix}-rental": (races.rental, "remind", "extend", "paid"),
    }
    async with asyncio.TaskGroup() as group:
        for saga_id, (function, *events) in batch.items():
            group.create_task(signal_during(client, function, saga_id, *events))
    return {saga_id: function for saga_id, (function, *_) in batch.items()}


async def test_rolling_upgrade_finishes_every_saga(release_0_6_0, postgres_database, tmp_path):
    released = python_path(release_0_6_0)
    await migrate(postgres_database, "")

    async with (
        node_process(tmp_path, postgres_database, PYTHONPATH=released) as old,
        worker_process(tmp_path, old.address, PYTHONPATH=released) as old_worker,
        SagaClient(old.address) as old_client,
        in_process_coordinator(tmp_path, ledger_url=postgres_database) as new,
        races.serving_steps(new.address),
    ):
        sagas = await start_batch(old_client, "old")
        await start_blocked(old_client, races.cancellable, "listening", "charge", text="rest")
        sagas["listening"] = races.cancellable
        assert "without a problem: 5 of 5" in await races.check_against(old.address)

        async with serving("functions", races.functions, new.address):
            sagas |= await start_batch(new.client, "mixed")
            await old_worker.stop()
            sagas |= await start_batch(old_client, "new")
            assert await old.stop() == 0

            # Only now, because the old node would end this wait during the pivot.
            await new.client.signal("listening", "cancel", Note())

            races.open_gates()
            expected_calls = {
                races.cancellable: ORDER_CALLS,
                races.payable: ["pack", "receipt"],
                races.rental: ["remind"],
            }
            for saga_id, function in sagas.items():
                await races.close(new.client.handle(function, saga_id))
                # The new node repeats the calls that the old one had in flight.
                assert list(dict.fromkeys(calls[saga_id])) == expected_calls[function]

            # Without the old node, waits race steps.
            await signal_during(new.client, races.payable, "upgraded", "pack", "paid")
            await races.called("upgraded", "receipt")


async def fall_back(client):
    handle = await client.start(races.fallback, Note(), saga_id="fallback")
    await races.called("fallback", "down")
    await handle.signal("cancel", Note())
    await races.awaits_close(handle)
    return handle


async def test_release_0_7_0_finishes_a_saga_with_a_withdrawn_call(release_0_7_0, postgres_database, tmp_path):
    released = python_path(release_0_7_0)
    ledger_url = postgres_database  # On SQLite, a release cannot open a ledger with a later revision.
    await asyncio.to_thread(upgrade, ledger_url)
    async with (
        in_process_coordinator(tmp_path, ledger_url=ledger_url) as node,
        serving("functions", races.functions, node.address),
        races.serving_steps(node.address),
    ):
        await fall_back(node.client)
    assert "first" not in calls["fallback"]

    async with (
        node_process(tmp_path, ledger_url, PYTHONPATH=released) as node,
        worker_process(tmp_path, node.address, PYTHONPATH=released),
        races.serving_steps(node.address),
        SagaClient(node.address) as client,
    ):
        await races.close(client.handle(races.fallback, "fallback"))
    assert not calls


@pytest.mark.exhaustive
async def test_worker_reports_what_a_node_of_0_7_0_ignores(release_0_7_0, tmp_path, caplog):
    async with (
        node_process(tmp_path, f"sqlite:///{tmp_path / 'ledger.db'}", PYTHONPATH=python_path(release_0_7_0)) as node,
        serving("functions", races.functions, node.address),
        races.serving_steps(node.address),
        SagaClient(node.address) as client,
    ):
        await client.start(races.stoppable, Note(), saga_id="stoppable")
        await races.close(await fall_back(client))
        await eventually(lambda: "past_pivot=True needs" in caplog.text, what="the run fails", bound_s=60)

    assert "cancelled step 'first', which still took effect" in caplog.text
    assert not calls["stoppable"]


@pytest.mark.provokes("replay-cancels-call")
@pytest.mark.exhaustive
async def test_check_names_a_saga_whose_pending_call_an_upgrade_would_withdraw(release_0_7_0, tmp_path):
    released = python_path(release_0_7_0)
    async with (
        node_process(tmp_path, f"sqlite:///{tmp_path / 'ledger.db'}", PYTHONPATH=released) as node,
        worker_process(tmp_path, node.address, PYTHONPATH=released),
        races.serving_steps(node.address),
        SagaClient(node.address) as client,
    ):
        await client.start(races.abandoning, Note(), saga_id="wanted")
        cancelled = await client.start(races.abandoning, Note(), saga_id="cancelled")
        await races.called("wanted", "down")
        await races.called("cancelled", "down")
        await cancelled.signal("cancel", Note())
        await races.awaits_close(cancelled)

        result = await asyncio.to_thread(CliRunner().invoke, app, ["check", races.__name__, "--against", node.address])

    report = result.output
    assert result.exit_code == 0, report  # The cancellation may be deliberate.
    assert "cancelled: this code cancels the pending step 'first'" in " ".join(report.split())
    assert "without a problem: 2 of 2" in report
