"""The CLI and the console with parents, children and dead-letter sagas, against a real coordinator."""

import asyncio
import json
import os
from dataclasses import dataclass
from datetime import timedelta

import httpx
import pytest
from typer.testing import CliRunner

import amends
from amends import ParticipantServer, Rejected, Retry, Saga, SagaClient, Service
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import pause

pytestmark = pytest.mark.slow


@dataclass
class Parcel:
    sku: str
    delay: timedelta = timedelta(0)


@dataclass
class Label:
    code: str


depot = Service("cli.children.Depot", barrier=False)


@depot.step
async def book(parcel: Parcel) -> Label:
    if parcel.sku == "lost":
        raise Rejected("no such parcel")
    return Label(parcel.sku)


@depot.step
async def page(notice: amends.DeadLetterNotice) -> None:
    del notice


stuck = Saga("stuck", input=Parcel)
stuck.retriable("book", book.bind(Parcel)(sku="lost"), retry=Retry(maximum_refusal_count=1))
stuck.on_dead_letter(page)
blocked = Saga("blocked", input=Parcel)
blocked.pivot("ship", stuck(blocked.input))

shipment = Saga("shipment", input=Parcel, output=Label)
shipment.output(Label)(code=shipment.pivot("book", book(shipment.input)).response.code)
refused = Saga("refused", input=Parcel)
refused.retriable("ship", shipment(refused.input))
refused.sleep("rest", refused.input.delay)


async def cli(*arguments, exit_code=0):
    result = await asyncio.to_thread(lambda: CliRunner().invoke(app, arguments))
    assert result.exit_code == exit_code, result.output
    return result.stdout


async def shows(text, *arguments):
    async with asyncio.timeout(60):
        while text not in (found := (await asyncio.to_thread(lambda: CliRunner().invoke(app, arguments))).stdout):
            await pause()
    return found


@pytest.fixture
async def address(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    process = coordinator(tmp_path)
    await process.start()
    monkeypatch.setenv("AMENDS_COORDINATOR", process.address)
    server = ParticipantServer("depot", coordinator=process.address, port=0, stop_grace_s=0)
    server.add(depot)
    async with server:
        await server.announced()
        yield process.address
    await process.stop()


async def test_a_parent_says_why_it_waits_and_links_to_its_child(address):
    async with SagaClient(address) as sagas:
        await sagas.start(blocked, Parcel("a"), saga_id="p")
    assert "saga:stuck  child p~ship" in await shows("waits: child saga p~ship needs an operator", "saga", "get", "p")
    assert "parent: p  step ship" in await cli("saga", "get", "p~ship")
    assert "parent: p~ship  on_dead_letter" in await shows("COMMITTED", "saga", "get", "p~ship~dead-letter-1")
    assert json.loads(await cli("saga", "get", "p~ship~dead-letter-1", "--json"))["input"]["step"] == "book"
    for options, expected in {
        "--without-parent": ["p"],
        "--parent p --attention": ["p~ship"],
        "--parent p~ship": ["p~ship~dead-letter-1"],
    }.items():
        assert [line.split()[0] for line in (await cli("saga", "list", *options.split())).splitlines()[1:]] == expected
    assert "dead-letter::stuck: fine" in await cli("definition", "get", "dead-letter::stuck")

    async with serve_console(Config(coordinator=address, port=0)) as url, httpx.AsyncClient(trust_env=False) as web:
        for path, expected in {
            "/sagas/p": 'Waiting for the child saga <a class="id" href="/sagas/p~ship">',
            "/sagas/p~ship": '<dt>Parent</dt><dd><a class="id" href="/sagas/p">',
            "/sagas/p~ship~dead-letter-1": "/definitions/dead-letter::stuck",
            "/sagas?definition=dead-letter::stuck": "/sagas/p~ship~dead-letter-1",
            "/definitions/blocked": "saga:stuck",
            "/definitions/stuck": "on_dead_letter",
            "/definitions/dead-letter::stuck": "amends.v1.DeadLetterNotice",
        }.items():
            assert expected in (await web.get(url.rstrip("/") + path)).text, path


async def test_the_console_shows_a_hold_on_the_definition_of_an_ancestor(address):
    await cli("hold", "place", "definition", "blocked", "--reason", "stock count")
    await cli("hold", "place", "definition", "shipment", "--reason", "unrelated")
    async with SagaClient(address) as sagas:
        await sagas.start(blocked, Parcel("a"), saga_id="p")
    await shows("on hold (definition blocked)", "saga", "get", "p~ship")
    async with serve_console(Config(coordinator=address, port=0)) as url, httpx.AsyncClient(trust_env=False) as web:
        page = (await web.get(f"{url.rstrip('/')}/sagas/p~ship")).text
    assert 'Paused by a <a href="/holds">hold on definition blocked</a>' in page
    assert "unrelated" not in page


async def test_an_operator_supplies_the_output_of_a_refused_child(address):
    async with SagaClient(address) as sagas:
        await sagas.start(refused, Parcel("lost", timedelta(minutes=30)), saga_id="p")
    await shows("dead letter open", "saga", "get", "p")
    await cli("deadletter", "resolve", "p/ship/action/1", "happened", "--response", '{"code": "x"}', "--reason", "ok")
    await shows("SLEEPING", "saga", "get", "p")
    ship, rest = json.loads(await cli("saga", "get", "p", "--json"))["intents"]
    assert ship["request"]["sku"] == "lost"
    assert ship["response"]["code"] == "x"
    assert ship["childSagaId"] == "p~ship"
    assert rest["sleepDuration"] == "1800s"


async def test_a_json_parent_names_a_given_or_a_registered_child(tmp_path, address):
    async with SagaClient(address) as sagas:
        await sagas.start(blocked, Parcel("a"))
    exported = await cli("definition", "get", "blocked", "--json")
    (tmp_path / "blocked.json").write_text(exported)
    assert (await cli("definition", "apply", "blocked.json")).endswith(": unchanged\n")

    steps = [{"name": "go", "kind": "STEP_KIND_PIVOT", "action": {"saga": {"name": "blocked"}}}]
    steps[0]["action"]["request"] = {"bindings": [{"target": "sku", "input": "sku"}]}
    tour = {"name": "tour", "input_type": json.loads(exported)["input_type"], "steps": steps}
    (tmp_path / "tour.json").write_text(json.dumps(tour))
    assert "there is no definition 'blocked'" in await cli("check", "tour.json", exit_code=1)

    checked = await cli("check", "tour.json", "blocked.json")
    against = await cli("check", "tour.json", "--against", address)
    assert "child saga stuck, version" in against
    assert "unfinished saga" not in against

    os.mkfifo(tmp_path / "pipe")
    writing = asyncio.to_thread((tmp_path / "pipe").write_text, json.dumps(tour))
    piped, _ = await asyncio.gather(cli("check", "pipe", "--against", address), writing)

    assert piped == against.replace("(tour.json)", "(pipe)")
    assert "child saga stuck, version" in checked
    assert "on_dead_letter, for each dead letter" in checked

    version = (await cli("definition", "apply", "tour.json")).split()[1].rstrip(":")
    assert f"tour: fine, version {version}" in checked

    listed = json.loads(await cli("definition", "list", "--json", "--name", "tour"))
    assert [each["version"] for each in listed["definitions"]] == [version]


@dataclass
class Tagged:
    sku: str

    def __post_init__(self):
        self.sku = self.sku.lower()


tagging = Saga("tagging", input=Tagged)
tagging.pivot("book", book.bind(Parcel)(sku=tagging.input.sku))
tagged = Saga("tagged", input=Parcel)
tagged.pivot("tag", tagging.bind(Tagged)(sku=tagged.input.sku))


@pytest.mark.provokes("unbuilt-child-input")
async def test_a_child_that_no_service_can_build_fails_the_check_but_is_applied(address):
    """Earlier releases applied such a parent, and its sagas may never reach the child."""
    assert "built_by=" in await cli("check", f"{__name__}:tagged", exit_code=1)
    applied = await asyncio.to_thread(lambda: CliRunner().invoke(app, ["definition", "apply", f"{__name__}:tagged"]))
    assert applied.exit_code == 0
    assert "built_by=" in applied.stderr
    assert "tagged: fine" in await cli("definition", "get", "tagged")
