"""The CLI and the console find sagas by their keys, and list, redirect and discard the signals that are kept."""

import asyncio
import json
import re
from datetime import timedelta

import pytest

from amends import ParticipantServer, RunningSaga, Service, Signal
from amends.v1.operator_service_pb2 import ListKeptSignalsRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.waiting import pause
from tests.system.sagas.reruns.pages import link, submit

pytestmark = pytest.mark.slow

MARKUP = "<img src=x>[bold]\x1b[31m"

parcels = Service("kept.Parcels", barrier=False)
scan = Signal("scan", str)


@parcels.saga(timeout=timedelta(hours=1), signals=[scan])
async def parcel(saga: RunningSaga, tracking: str) -> str:
    return (await saga.receive(scan, key=tracking)).value


@pytest.fixture
async def waiting(node):
    """A function that starts a saga whose id is its key by default, and returns once it holds that key."""

    async def start(key, saga_id=None):
        handle = await node.client.start(parcel(key), saga_id=saga_id or key)
        async for saga in handle.watch():
            if any(intent.key for intent in saga.intents):
                break
        return handle

    server = ParticipantServer("parcels", coordinator=node.address)
    server.add(parcels)
    async with server:
        await server.announced()
        yield start


async def test_cli_sends_to_a_key(cli, waiting):
    send = """saga signal parcel scan --payload '"depot"' """
    handle = await waiting("a")

    assert "--event-id" in await cli(send + "--key a", 2)
    assert "--key needs a value" in await cli(send + "--key '' --event-id 1", 2)
    assert "saga a: signal accepted" in await cli(send + "--key a --event-id 1")
    assert await handle.result() == "depot"

    assert "signal kept" in await cli(send + "--key b --event-id 1")
    assert await (await waiting("b")).result() == "depot"
    assert "no kept signals" in await cli("signal list")
    assert re.search(r" -\d[^\n]*used later", await cli("saga get b --all"))


async def test_cli_lists_redirects_and_discards(node, cli, waiting):
    handle = await waiting("a")
    for event_id in "12":
        await node.client.signal(parcel, scan, f"depot {event_id}", key=MARKUP, event_id=event_id)

    table = await cli("signal list")
    assert r"<img src=x>[bold]\x1b[31m" in table
    assert "no kept signals" in await cli("signal list --definition other")
    assert json.loads((await cli("signal list --json")).splitlines()[0])["payload"]["$value"] == "depot 1"
    first, second = re.findall(r"\b[0-9a-f]{32}\b", table)

    assert "either --key or --saga" in await cli(f"signal redirect {first} --reason typo", 2)
    assert "signal kept" in await cli(f"signal redirect {first} --key b --reason typo")
    assert "saga a: signal accepted" in await cli(f"signal redirect {first} --key 'a ' --reason typo")
    assert await handle.result() == "depot 1"
    assert "no such kept signal" in await cli(f"signal redirect {first} --key a --reason typo", 1)

    assert "refused by saga a (SIGNAL_NOT_EXPECTED)" in await cli(f"signal redirect {second} --saga a --reason typo", 1)
    assert "unclaimed" in await cli("signal list")
    assert "signal discarded" in await cli(f"signal discard {second} --reason late")
    assert "no such kept signal" in await cli(f"signal discard {second} --reason late", 1)


async def test_console_lists_redirects_and_discards(node, browser, waiting, monkeypatch):
    handle = await waiting("a")
    await node.client.signal(parcel, scan, MARKUP, key=MARKUP, event_id=MARKUP)
    assert "Unclaimed signals" not in (await browser.get("/")).text
    monkeypatch.setattr("amends.cli.console.pages.overview.UNCLAIMED_S", 0)
    assert "Unclaimed signals" in (await browser.get("/")).text

    listed = await browser.get("/signals")
    form = await browser.get(link(listed, "Redirect"))
    assert listed.text.count("&lt;img src=x&gt;") == 3
    for page in (listed, form):
        assert "<img src=x" not in page.text
        assert "\x1b" not in page.text

    assert "either a key or a saga" in (await submit(browser, form)).text
    redirected = await submit(browser, form, key="a ")
    assert "No kept signals" in redirected.text
    assert 'href="/sagas/a"' in redirected.text
    assert await handle.result() == MARKUP
    assert "no such kept signal" in (await submit(browser, form, key="a")).text

    await node.client.signal(parcel, scan, "depot", key="typo", event_id="1")
    form = await browser.get(link(await browser.get("/signals"), "Discard"))
    assert "No kept signals" in (await submit(browser, form)).text
    assert "DiscardKeptSignal" in (await browser.get("/audit")).text


async def test_cli_finds_a_saga_by_its_key_and_shows_the_key(cli, waiting):
    await waiting("TRK-1", "plain")
    await waiting("TRK-1 ", "padded")
    await waiting(MARKUP, "markup")

    assert re.findall("plain|padded|markup", await cli("saga list --key ' TRK-1 '")) == ["plain"]
    assert re.findall("plain|padded|markup", await cli("""saga list --key '"TRK-1 "'""")) == ["padded"]
    assert "the key is empty" in await cli("saga purge --key '' --reason test --yes", 2)
    assert 'key "TRK-1 "' in await cli("saga get padded")
    for command in ("saga list", "saga get markup"):
        assert r"key <img src=x>[bold]\x1b[31m" in await cli(command)


async def test_console_search_finds_a_saga_or_a_kept_signal_by_its_key(node, browser, waiting):
    async def search(text):
        return await browser.get("/sagas", params={"id": text})

    await waiting("a/b=c", "first")
    await waiting("first", "second")
    await waiting(MARKUP, "markup")
    await node.client.signal(parcel, scan, "depot", key="early", event_id="1")

    assert (await search(" a/b=c ")).url.path == "/sagas/first"
    assert (await search("first")).url.path == "/sagas/first"
    assert (await search("early")).url.path == "/signals"
    assert (await search("unknown")).status_code == 404
    for page in (await search(MARKUP), await browser.get("/sagas", params={"key": MARKUP})):
        assert r"key &lt;img src=x&gt;[bold]\x1b[31m" in page.text
        assert "<img src=x" not in page.text


@pytest.mark.parametrize(("typed", "value"), [("front door", "front door"), ("12", "12"), ('" door "', " door ")])
async def test_console_takes_a_string_with_or_without_quotation_marks(browser, waiting, typed, value):
    handle = await waiting("a")
    await submit(browser, await browser.get("/sagas/a/signal?step=scan"), payload=typed, event_id="1")
    assert await handle.result() == value


async def test_cli_discards_by_filters(node, cli):
    for key, event_id in ("a1", "a2", "b3"):
        await node.client.signal(parcel, scan, "depot", key=key, event_id=event_id)

    assert '"some text"' in await cli("saga signal parcel scan --key a --event-id 4 --payload 'front door'", 1)
    assert "either a signal's id or filters" in await cli("signal discard --reason spam --yes", 2)
    assert "empty" in await cli("signal discard --definition parcel --signal '' --reason spam --yes", 2)
    assert "3 signals would be discarded" in await cli("signal discard --definition parcel --reason spam", 2)
    assert "0 signals" in await cli("signal discard --until 1h --reason spam --yes")
    assert "2 signals: 2 discarded" in await cli("signal discard --signal scan --key a --reason spam --yes")
    assert json.loads(await cli("signal list --json"))["key"] == "b"


async def test_console_discards_only_the_matching_signals_that_its_form_has_counted(node, browser):
    async def event_ids():
        page = await OperatorServiceStub(node.channel).ListKeptSignals(ListKeptSignalsRequest())
        return "".join(signal.event_id for signal in page.kept_signals)

    for key, event_id in ("a1", "a2", "b3"):
        await node.client.signal(parcel, scan, "depot", key=key, event_id=event_id)
    assert "Invalid until" in (await browser.get("/signals?until=soon")).text
    assert "Unknown filter" in (await browser.get("/signals/discard-matching?kee=a")).text

    form = await browser.get(link(await browser.get("/signals?definition=&key=a"), "Discard matching"))
    assert "Discard 2 signals?" in form.text
    await node.client.signal(parcel, scan, "depot", key="a", event_id="4")
    job = await submit(browser, form, rate="50")

    async with asyncio.timeout(60):
        while "2 of 2" not in (await browser.get(job.url)).text:
            await pause(0.05)
    assert await event_ids() == "34"
