"""The sagas that an outage rolled back can be found and rerun."""

import asyncio
from datetime import timedelta

import pytest

import amends
from amends import Committed, Saga, Service
from tests.support.waiting import eventually, pause
from tests.system.sagas.reruns.pages import link, submit
from tests.system.sagas.reruns.shop import IMPATIENT, ORDER, Order, order_saga, provider, roll_back, shop

pytestmark = pytest.mark.slow


async def charged(*saga_ids):
    await eventually(lambda: sorted(provider.charged) == sorted(saga_ids), what=f"{saga_ids} are charged")


async def ended(client, saga_id):
    async with asyncio.timeout(30):
        while saga_id not in [saga.saga_id async for saga in client.list()]:
            await pause()
    return await client.handle(ORDER, saga_id).wait()


async def test_given_up_follows_a_saga_to_its_latest_rerun(client, cli):
    await roll_back(client, "declined", saga=IMPATIENT, order=Order("a", -1))
    provider.is_unreachable = True
    await roll_back(client, "o", saga=IMPATIENT)
    outage = "--given-up", "--until", (await client.get("o")).create_time.ToJsonString()
    assert "1 sagas: 1 started" in await cli("rerun", *outage, "--yes")
    await ended(client, "o~re-run")

    provider.recover()
    assert "2 sagas: 1 started, 1 already rerun" in await cli("rerun", *outage, "--yes")
    await ended(client, "o~re-run~re-run")
    assert "0 sagas" in await cli("rerun", "--given-up", "--yes")
    assert provider.charged == ["o~re-run~re-run"]


async def test_given_up_family_leaves_the_filter_once_a_rerun_has_committed(client, cli):
    parent = Saga("parent", input=Order)
    parent.pivot("child", IMPATIENT(parent.input))
    provider.is_unreachable = True
    await roll_back(client, "p", saga=parent)
    await cli("rerun", "p")
    await client.handle(parent, "p~re-run").wait()
    assert [saga.saga_id async for saga in client.list(given_up=True)] == ["p~re-run"]
    assert [saga.saga_id async for saga in client.list(given_up=True, definition="order")] == ["p~re-run~child"]

    provider.recover()
    await cli("rerun", "p~re-run")
    await client.handle(parent, "p~re-run~re-run").wait()
    assert "no sagas match" in await cli("list", "--given-up")

    listed = await cli("list", "--state", "compensated")
    assert listed.count("rerun: committed") == listed.count("rerun of its parent: committed") == 2


async def test_allow_unproven_is_not_advised_if_it_would_be_refused_too(client, cli):
    parent = Saga("parent", input=Order)
    parent.pivot("child", IMPATIENT(parent.input))
    provider.answers_503 = True
    await roll_back(client, "p", saga=parent)
    await cli("rerun", "p", "--allow-unproven")

    assert (await client.get("p~child")).unproven
    assert "--allow-unproven" not in await cli("rerun", "p~child", exit_code=1)


async def test_unproven_sagas_need_an_explicit_option(client, cli, browser):
    provider.answers_503 = True
    await roll_back(client, "o-1", "o-2", "o-3", saga=IMPATIENT)
    provider.recover()
    output = await cli("rerun", "--given-up", "--yes", exit_code=1)
    assert "0 started, 0 already rerun, 3 refused" in output
    assert "--allow-unproven" in output
    assert "--allow-unproven" in await cli("rerun", "o-1", exit_code=1)
    await cli("rerun", "o-1", "--allow-unproven")

    form = await browser.get(link(await browser.get("/sagas/o-2"), "Rerun"))
    assert (await submit(browser, form)).status_code == 409
    await submit(browser, await browser.get(link(form, "Allow unproven sagas")))
    await charged("o-1~re-run", "o-2~re-run")

    form = await browser.get("/reruns/new?given_up=on")
    assert "Rerun 0 sagas?" in form.text
    form = await browser.get(link(form, "Allow unproven sagas"))
    assert "Rerun 1 saga?" in form.text
    await submit(browser, form)
    await charged("o-1~re-run", "o-2~re-run", "o-3~re-run")


def bad_release():
    """Return a service with one more step than `shop`, and a version of the order that calls it."""
    checks = Service("reruns.Checks", barrier=False)

    @checks.step
    async def score(order: Order) -> None:
        pass

    return checks, order_saga(first=lambda saga: saga.read_only("score", score(saga.input)))


async def test_the_preview_warns_of_the_version_of_a_reverted_release(ledger_url, run_cli):
    checks, bad = bad_release()
    async with amends.embedded(ledger_url, services=[shop, checks]) as client:
        await roll_back(client, "o-1")
        await roll_back(client, "o-2", saga=bad)
        good_version, bad_version = [(await client.get(name)).definition_version for name in ("o-1", "o-2")]
        assert "Warning" not in await run_cli(client, "rerun", "--definition", "order", "--dry-run")

    async with amends.embedded(ledger_url, services=[shop]) as client:
        provider.recover()
        await client.run(ORDER, Order("a"), saga_id="new")
        for selection in (["o-1"], ["--definition", "order"]):
            output = await run_cli(client, "rerun", *selection, "--dry-run")
            assert f"with version {bad_version} of order" in output
            assert f"the newest has version {good_version}" in output
            assert "no running participant has reruns.Checks" in output
            assert "--use-version" in output

        assert "DEFINITION_NOT_FOUND" in await run_cli(client, "rerun", "o-1", "--use-version", "0" * 16, exit_code=1)
        output = await run_cli(client, "rerun", "--definition", "order", "--use-version", good_version, "--yes")
        assert "Warning" not in output
        await charged("new", "o-1~re-run", "o-2~re-run")


async def test_given_up_selects_a_detached_child_only_after_its_parents_pivot(client, cli):
    paid = Saga("paid", input=Order)
    paid.retriable("credit", IMPATIENT.detached(paid.input))
    failed = Saga("failed", input=Order)
    failed.pivot("order", IMPATIENT(failed.input))
    failed.on_compensated("gift", IMPATIENT.detached(failed.input))
    provider.is_unreachable = True
    assert isinstance(await client.run(paid, Order("a"), saga_id="p"), Committed)
    await roll_back(client, "f", saga=failed)
    await ended(client, "p~credit")
    await ended(client, "f~gift")

    provider.recover()
    assert "3 left out: child sagas" in await cli("rerun", "--definition", "order", "--yes")
    output = await cli("rerun", "--definition", "order", "--given-up", "--yes")
    assert "2 left out: child sagas" in output
    await charged("p~credit~re-run")
    await cli("rerun", "f~gift")
    await charged("p~credit~re-run", "f~gift~re-run")


def slowly_with_a_lock(saga):
    saga.lock("account", saga.input.account)
    saga.sleep("nap", timedelta(milliseconds=100))


@pytest.mark.parametrize(("ledger_url", "in_child"), [("sqlite", True), ("postgresql", False)], indirect=["ledger_url"])
async def test_reruns_that_share_a_lock_start_one_after_the_other(client, cli, in_child):
    saga = order_saga(first=slowly_with_a_lock, lock_timeout=timedelta(0))
    if in_child:
        child = saga
        saga = Saga("checkout", input=Order)
        saga.pivot("order", child(saga.input))
    await roll_back(client, "o-1", "o-2", "o-3", saga=saga)
    provider.recover()
    assert "3 started" in await cli("rerun", "--definition", saga.name, "--yes")
    await ended(client, "o-3~re-run")
    assert provider.charged == [f"o-{number}~re-run{'~order' * in_child}" for number in (1, 2, 3)]


@pytest.mark.parametrize(("lock_timeout", "counts"), [(timedelta(0), "2 started"), (timedelta(hours=1), "4 started")])
async def test_a_rerun_that_keeps_its_lock_does_not_block_the_command(client, cli, monkeypatch, lock_timeout, counts):
    monkeypatch.setattr("amends.cli.operator.reruns.LOCK_WAIT_S", 0.1)
    saga = order_saga(first=lambda saga: saga.lock("account", saga.input.account), lock_timeout=lock_timeout)
    await roll_back(client, "o-1", "o-2", "o-3", saga=saga)
    await roll_back(client, "other", saga=saga, order=Order("b"))
    provider.recover()
    provider.paused.add("reserve")
    assert counts in await cli("rerun", "--definition", "order", "--yes", exit_code=0 if lock_timeout else 1)

    provider.paused.clear()
    monkeypatch.undo()
    await cli("rerun", "--definition", "order", "--yes")
    await asyncio.gather(*(ended(client, f"{name}~re-run") for name in ("o-3", "other")))
    assert sorted(provider.charged) == ["o-1~re-run", "o-2~re-run", "o-3~re-run", "other~re-run"]
