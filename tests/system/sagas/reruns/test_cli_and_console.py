"""`amends saga rerun` and the console's forms, against an application that embeds its ledger."""

import asyncio
import re
from datetime import timedelta

import pytest

from amends import Committed, Saga
from tests.support.waiting import eventually, pause
from tests.system.sagas.reruns.pages import link, submit
from tests.system.sagas.reruns.shop import ORDER, Order, order_saga, provider, roll_back

pytestmark = pytest.mark.slow


async def abort(client, saga_id):
    """Abort a saga whose definition has a sleep. Its default version afterwards has none."""
    sleeping = order_saga(first=lambda saga: saga.sleep("nap", timedelta(minutes=5)))
    handle = await client.start(sleeping, Order("a"), saga_id=saga_id)
    await handle.abort("the customer cancelled")
    await handle.wait()


async def charged(*saga_ids):
    await eventually(lambda: sorted(provider.charged) == sorted(saga_ids), what=f"{saga_ids} are charged")


async def test_by_id(client, cli):
    await abort(client, "o-1")
    await roll_back(client, "newer")
    provider.is_down = False
    assert "would be rerun as o-1~re-run" in await cli("rerun", "o-1", "--dry-run")
    assert "rerun as" not in await cli("get", "o-1")

    output = await cli("rerun", "o-1")
    assert "saga o-1: rerun as o-1~re-run" in output
    assert "A customer may have cancelled it" in output
    assert "already rerun as o-1~re-run" in await cli("rerun", "o-1")

    await charged("o-1~re-run")
    assert "rerun as: o-1~re-run" in await cli("get", "o-1")
    assert re.search(r"rerun of: o-1\n.*started by: unauthenticated:", await cli("get", "o-1~re-run"))
    assert "started by" not in await cli("get", "o-1")
    assert "not COMPENSATED (RERUN_REFUSED)" in await cli("rerun", "o-1~re-run", exit_code=1)


async def test_filters_select_by_failure_and_need_confirmation(client, cli, monkeypatch):
    monkeypatch.setattr("amends.cli.operator.reruns.PAGE_SIZE", 2)
    await roll_back(client, "o-1", "o-2", "o-3", "o-4", "o-5")
    await roll_back(client, "declined", order=Order("a", -1))
    provider.is_down = False
    assert "0 sagas" in await cli("rerun", "--failure-step", "reserve", "--yes")

    filters = "--failure-step", "charge", "--failure-reason", "PROVIDER_DOWN"
    assert "add --yes" in await cli("rerun", *filters, exit_code=2)

    dry_run = await cli("rerun", *filters, "--dry-run", "--yes")
    assert dry_run.splitlines() == [
        "    5 of order, PROVIDER_DOWN at charge",
        f"    5 with version {(await client.get('o-1')).definition_version} of order",
        "5 sagas: 5 would start, 0 already rerun, 0 refused",
    ]
    assert "5 started, 0 already rerun" in await cli("rerun", *filters, "--yes")
    assert "0 started, 5 already rerun" in await cli("rerun", *filters, "--yes")

    rerun_ids = [f"o-{number}~re-run" for number in range(1, 6)]
    await charged(*rerun_ids)
    start_times = [(await client.get(saga_id)).create_time.ToNanoseconds() for saga_id in rerun_ids]
    assert start_times == sorted(start_times)


async def test_filters_leave_out_aborted_sagas_children_and_reruns(client, cli, browser):
    await abort(client, "cancelled")
    await roll_back(client, "o-1")
    await cli("rerun", "o-1")
    await client.handle(ORDER, "o-1~re-run").wait()
    parent = Saga("parent", input=Order)
    parent.pivot("child", ORDER(parent.input))
    await roll_back(client, "p", saga=parent)
    provider.is_down = False
    left_out = {"aborted or terminated sagas": "cancelled", "child sagas": "p~child", "reruns": "o-1~re-run"}
    form = await browser.get("/reruns/new?since=1h")
    output = await cli("rerun", "--since", "1h", "--yes")

    for kind, saga_id in left_out.items():
        assert f"1 left out: {kind} ({saga_id})" in output
        assert link(form, saga_id) == f"/sagas/{saga_id}"
    assert "2 sagas: 1 started, 1 already rerun, 0 refused" in output
    await charged("p~re-run~child")


async def test_filters_leave_out_the_parent_of_an_aborted_child(client, cli):
    parent = Saga("parent", input=Order)
    parent.step(
        "child",
        order_saga(first=lambda saga: saga.sleep("nap", timedelta(minutes=5)))(parent.input),
        compensation=ORDER(parent.input),
    )

    handle = await client.start(parent, Order("a"), saga_id="p")
    async with asyncio.timeout(30):
        while "p~child" not in await cli("list"):
            await pause()
    await cli("abort", "p~child", "--reason", "the customer cancelled")
    await handle.wait()

    assert "1 left out: aborted or terminated sagas" in await cli("rerun", "--definition", "parent", "--yes")


async def test_a_refusal_does_not_stop_the_run(client, cli):
    await roll_back(client, "o-1", "o-2")
    await roll_back(client, "o-1~re-run", order=Order("a", -1))
    provider.is_down = False
    for flag in ("--dry-run", "--yes"):
        output = await cli("rerun", "--failure-reason", "PROVIDER_DOWN", flag, exit_code=1)
        assert "0 already rerun, 1 refused" in output
        assert "an unrelated saga has the id o-1~re-run" in output
    await charged("o-2~re-run")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "either a saga's id or filters"),
        (["o-1", "--definition", "order"], "either a saga's id or filters"),
        (["--since", "1h", "--definition", ""], "--definition: the value is empty"),
        (["--since", "1h", "--failure-reason", " "], "--failure-reason: the value is empty"),
        (["--state", "running"], "only compensated sagas"),
        (["--since", "1h", "--rate", "0"], "the rate must be a positive number"),
    ],
)
async def test_usage_errors_start_nothing(client, cli, arguments, message):
    await roll_back(client, "o-1")
    assert message in await cli("rerun", *arguments, "--yes", exit_code=2)
    assert not (await client.get("o-1")).rerun_saga_id


async def test_console_reruns_one_saga(client, browser):
    await abort(client, "o-1")
    await roll_back(client, "newer")
    provider.is_down = False
    form = await browser.get(link(await browser.get("/sagas/o-1"), "Rerun"))
    assert "A customer may have cancelled it" in form.text

    rerun = await submit(browser, form)
    assert re.search(r'Rerun of</dt><dd><a [^>]*href="/sagas/o-1"', rerun.text)

    original = await browser.get("/sagas/o-1")
    assert re.search(r'Rerun as</dt><dd><a [^>]*href="/sagas/o-1~re-run"', original.text)
    assert "/sagas/o-1/rerun" not in original.text
    assert isinstance(await client.handle(ORDER, "o-1~re-run").wait(), Committed)

    refusal = await browser.get("/sagas/o-1~re-run/rerun")
    assert refusal.status_code == 409
    assert "it is COMMITTED" in refusal.text


async def test_console_reruns_only_the_sagas_that_its_form_showed(client, browser):
    await roll_back(client, "o-1~re-run", order=Order("a", -1))
    await roll_back(client, "o-1", "o-2")
    form = await browser.get(link(await browser.get("/sagas?state=compensated&since=1h"), "Rerun matching"))
    assert "Rerun 2 sagas?" in form.text
    assert "failure_reason=PROVIDER_DOWN" in link(form, "Only these")

    form = await browser.get("/reruns/new?failure_reason=PROVIDER_DOWN")
    assert "Rerun 1 saga?" in form.text
    assert "an unrelated saga has the id" in form.text

    await roll_back(client, "late")
    provider.is_down = False
    assert (await submit(browser, form, until="")).status_code == 400
    assert (await submit(browser, form, reason="")).status_code == 400

    job = await submit(browser, form)
    async with asyncio.timeout(30):
        while 'aria-label="Progress" value="1" max="1"' not in job.text:
            await pause()
            job = await browser.get(str(job.url))

    assert "Partly failed" not in job.text
    await charged("o-2~re-run")
    assert (await browser.get("/reruns/new?defintion=order")).status_code == 400
