"""The console and the CLI with large sagas, many retries and the longest names.

Set AMENDS_TEST_SCREENSHOTS to a folder to keep a screenshot of each page.
"""

import asyncio
import os
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio
from playwright.async_api import expect
from typer.testing import CliRunner

from amends import ParticipantServer, Rejected, Retry, Saga, Service, current_step
from amends._text.formats import duration, micros
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import Intent
from amends.v1.saga_service_pb2 import GetSagaRequest
from tests.sdk.cli.console.site import submit
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.telemetry.receiver import receiver

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

LONG_ID = "order-" + "w" * 121 + "7"
LONG_NAME = "w" * 63 + "7"
LONG_TEXT = "W" * 250
SOON = Retry(initial_delay=timedelta(milliseconds=1), maximum_delay=timedelta(milliseconds=1), maximum_refusal_count=1)
OVERFLOWING = """() => [document.documentElement, ...document.querySelectorAll("main .card, .notice, header")]
    .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.outerHTML.slice(0, 150))"""


@dataclass
class Item:
    name: str


@dataclass
class Basket:
    names: list[str] = field(default_factory=list)


shelf = Service("sizes.with_a_rather_long_package_name.v1.WarehouseReservationsAndAllocationService", barrier=False)


@shelf.step
async def reserve(item: Item) -> Item:
    if item.name == "missing":
        raise Rejected(f"no stock for {current_step().step} {LONG_TEXT}", reason="OUT_OF_STOCK")
    if item.name == "flaky" and current_step().attempt < 40:
        raise TimeoutError
    return item


@reserve.compensate
async def release(item: Item, reserved: Item | None) -> None:
    if item.name == "locked":
        raise Rejected(f"reservation {current_step().key} is locked {LONG_TEXT}", reason="LOCKED")
    if item.name == "shipped":
        raise Rejected("the parcel has left", reason="SHIPPED")


def fan_out(name, step):
    saga = Saga(name, input=Basket)
    call = reserve.bind(Item)
    saga.for_each(
        step, saga.input.names, lambda name: call(name=name), retry=SOON, compensation_retry=SOON, concurrency=64
    )
    return saga


async def fail_client_saga(client, saga_id, names):
    async with client.open(saga_id, name="basket") as saga:
        calls = (
            saga.call(f"reserve_{n}", reserve(Item(name)), compensation_retry=SOON) for n, name in enumerate(names)
        )
        await asyncio.gather(*calls)
        await saga.abort(LONG_TEXT)


async def fill(client, operator):
    wide = fan_out("wide", "line")
    named = fan_out(LONG_NAME, LONG_NAME[:50])
    await client.run(wide, Basket(["a"] * 1_000), saga_id="wide")
    await client.run(wide, Basket(["locked"] * 20 + ["a"] * 130 + ["missing"]), saga_id="broken")
    await client.run(wide, Basket(["flaky"]), saga_id="retries")
    await client.run(named, Basket(["locked", "missing"]), saga_id=LONG_ID, labels={"k" * 63: LONG_TEXT})
    await fail_client_saga(client, "steps", ["locked"] * 6)
    async with client.open("long", name="agent") as saga:
        for n in range(60):
            with suppress(Exception):
                await saga.call(f"tool_{n * 7919:x}", reserve(Item("missing" if n == 41 else "a")))
    waiting = Saga("waiting" + LONG_NAME[7:], input=Basket)
    waiting.wait_for(LONG_NAME, Item)
    await client.start(waiting, Basket(), saga_id="waiting" + LONG_ID[7:])
    hold = pb.PlaceHoldRequest(scope=pb.Hold.SCOPE_DEFINITION, target="x" + LONG_NAME[1:], reason=LONG_TEXT)
    await operator.PlaceHold(hold)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def large(tmp_path_factory):
    async with receiver() as sink:
        settings = {"otlp_endpoint": f"http://{sink.address}", "trace_ratio": 0, "node_name": LONG_NAME[:51]}
        async with in_process_coordinator(tmp_path_factory.mktemp("sizes"), connect_gate_s=20, **settings) as node:
            server = ParticipantServer(LONG_NAME, coordinator=node.address, stop_grace_s=0)
            server.add(shelf)
            config = Config(coordinator=node.address, port=0, trace_url="https://traces.test/{trace_id}")
            async with server, serve_console(config) as url:
                await server.announced()
                operator = OperatorServiceStub(node.channel)
                await fill(node.client, operator)
                yield SimpleNamespace(url=url, node=node, operator=operator, sink=sink)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def window(browser, large):
    opened = await browser.new_page(base_url=large.url, viewport={"width": 1360, "height": 900})
    yield opened
    await opened.close()


async def stored(large, saga_id):
    return (await large.node.sagas.GetSaga(GetSagaRequest(saga_id=saga_id))).saga


async def open_letters(large):
    return (await large.operator.ListDeadLetters(pb.ListDeadLettersRequest())).dead_letters


async def cli(large, *arguments):
    done = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--coordinator", large.node.address])
    assert done.stdout, done.output
    return done.stdout


@pytest.mark.exhaustive
async def test_every_page_fits_the_window_and_stays_small(window, large):
    letter = next(each.dead_letter_id for each in await open_letters(large) if each.saga_id == LONG_ID)
    lists = ("sagas", "dead-letters", "schedules", "holds", "definitions", "participants", "nodes", "audit")
    pages = {name: f"/{name}" for name in lists} | {
        "overview": "/?period=5m",
        **{name: f"/sagas/{name}" for name in ("wide", "broken", "retries", "steps", "long")},
        "all": "/sagas/wide?show=*&offset=950",
        "named": f"/sagas/{LONG_ID}",
        "waiting": f"/sagas/waiting{LONG_ID[7:]}",
        "signal": f"/sagas/waiting{LONG_ID[7:]}/signal?step={LONG_NAME}",
        "resolve": f"/sagas/{LONG_ID}/resolve?letter={letter}",
        "bulk": "/dead-letters/retry",
        "definition": f"/definitions/{LONG_NAME}",
    }

    problems = {}
    for name, path in pages.items():
        assert (await window.goto(path)).status == 200, name
        if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
            await window.screenshot(path=Path(folder, f"{name}.png"), full_page=True)
        count = await window.locator("*").count()
        overflowing = await window.evaluate(OVERFLOWING)
        if overflowing or count > (2_000 if name == "all" else 700):
            problems[name] = count, overflowing

    assert not problems


@pytest.mark.exhaustive
async def test_folds_add_up_to_the_ledger_and_expand(window, large):
    for saga_id in ("wide", "broken", "long"):
        await window.goto(f"/sagas/{saga_id}")
        folds = await window.locator(".lane a", has_text=re.compile("items|steps")).all_inner_texts()
        shown = await window.locator("details[id^=call-]").count()
        folded = sum(int(text.split()[0].replace(",", "")) for text in folds)
        assert shown + folded == len((await stored(large, saga_id)).intents)

    await expect(window.locator(".graph [data-state=REJECTED]")).to_contain_text("Step 42")
    await window.get_by_role("link", name="59 steps").click()
    await window.get_by_role("link", name="Next calls").click()
    await expect(window.get_by_text("51 to 59 of 59")).to_be_visible()
    await expect(window.locator(".lane")).to_have_count(9)

    await window.goto("/sagas/retries")
    saga = await stored(large, "retries")
    lane = window.locator(".lane", has_text="#3-37")
    since_us = micros(saga.intents[1].attempts[1].end_time) - micros(saga.create_time)
    await expect(lane.locator("td").nth(2)).to_have_text(f"+{duration(since_us)}")

    await window.get_by_role("link", name="#3-37").click()
    await expect(window.locator(".lane")).to_have_count(26)  # the ledger keeps 25 attempts, and counts the rest


async def test_cli_summarizes_and_expands(large):
    wide = await cli(large, "saga", "get", "wide")
    assert len(wide.splitlines()) < 15
    assert re.search(r"line\.\* +action +SUCCEEDED +1,000 items", wide)
    assert len((await cli(large, "saga", "watch", "wide")).splitlines()) < 6

    broken = await cli(large, "saga", "get", "broken")
    saga = await stored(large, "broken")
    parked = sum(each.state == Intent.STATE_PARKED for each in saga.intents)
    assert len(broken.splitlines()) < 50
    assert "no stock for line.150" in broken
    assert re.search(rf"PARKED +{parked - 3} more items", broken)
    assert f"{parked - 3} more open dead letters  REFUSED" in broken
    assert "line.77 " not in broken
    assert "line.77 " in await cli(large, "saga", "get", "broken", "--step", "line.77")

    everything = await cli(large, "saga", "get", "broken", "--all")
    assert len(re.findall(r"── line\S* +(?:action|compensation) ", everything)) == len(saga.intents)
    assert "... 35 more: 35 UNKNOWN" in await cli(large, "saga", "get", "retries")


async def test_committed_saga_names_its_failed_best_effort_steps(large):
    saga = Saga("optional", input=Item)
    saga.read_only("mail", reserve(saga.input), best_effort=True)
    await large.node.client.run(saga, Item("missing"), saga_id="optional")
    async with httpx.AsyncClient(base_url=large.url, trust_env=False, timeout=30) as client:
        assert "Failed best-effort steps:</strong> mail" in (await client.get("/sagas/optional")).text


async def test_only_exported_traces_have_a_link(large):
    trace_id = (await large.sink.trace("broken", span_count=1))[0].trace_id
    async with httpx.AsyncClient(base_url=large.url, trust_env=False, timeout=30) as client:
        assert f'href="https://traces.test/{trace_id}"' in (await client.get("/sagas/broken")).text
        assert "traces.test" not in (await client.get("/sagas/retries")).text
    assert f"trace: t/{trace_id}" in await cli(large, "saga", "get", "broken", "--trace-url", "t/{trace_id}")
    assert "trace:" not in await cli(large, "saga", "get", "retries")


async def test_group_commands_change_exactly_the_dead_letters_shown(large):
    """The group without a method must not include those with one, and a confirmation not newer dead letters."""
    client = large.node.client
    with suppress(TimeoutError):
        async with client.open("effect") as saga, saga.effect("mail", compensation=reserve):
            raise TimeoutError
    await client.run(fan_out("wide", "line"), Basket(["shipped"] + ["locked"] * 12 + ["missing"]), saga_id="mixed")
    letters = await open_letters(large)
    counts = Counter((each.method, each.reason, each.last_status_code, each.error_reason) for each in letters)
    assert {each.step for each in letters} >= {f"reserve_{n}" for n in range(6)}
    groups = re.findall(r"(?m)^ *(\d+) of .*\((--method .*)\)$", await cli(large, "deadletter", "list"))
    assert [int(count) for count, _ in groups] == sorted(counts.values(), reverse=True)
    assert len(groups) == 3
    for count, filters in groups:
        dry_run = await cli(large, "deadletter", "retry-all", "--reason", "test", "--dry-run", *filters.split())
        assert f"dry run: {count} dead letters match" in dry_run

    async with httpx.AsyncClient(base_url=large.url, trust_env=False, timeout=30) as browser:
        assert "Resolve 1 dead letter?" in (await browser.get("/dead-letters/resolve?method=-")).text
        assert "Retry 1 dead letter?" in (await browser.get("/dead-letters/retry?error_reason=SHIPPED")).text
        assert "SHIPPED</code> the parcel has left" in (await browser.get("/sagas/mixed")).text
        path = re.findall(r'href="(/dead-letters/retry\?[^"]+)"', (await browser.get("/dead-letters")).text)[0]
        form = (await browser.get(path := path.replace("&amp;", "&"))).text
        fields = dict(re.findall(r'type="hidden" name="(until|total)" value="(\d+)"', form))
        assert fields["total"] == groups[0][0]
        await fail_client_saga(client, "later", ["locked"])
        refusal = await submit(browser, path, reason="test", rate="0.01", **fields)
        assert "The number of matches has changed" in refusal.text
        job = await submit(browser, path, reason="test", rate="0.01", reviewed=fields["total"], **fields)
        assert f" of {fields['total']}</b>" in (await browser.get(job.headers["location"])).text
        await submit(browser, job.headers["location"] + "/stop")
