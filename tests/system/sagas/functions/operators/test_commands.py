"""The CLI and the console show saga functions, and their commands do what their advice says."""

import asyncio
import html
import json
import re
from collections import Counter

import pytest

from amends import SyncSagaClient
from amends.cli.render.terminal import console
from amends.cli.render.views import Display, PipeView
from tests.support.scenarios.billing import MARKUP, Bill, Card, Receipt, awaits_card, book, renew, world
from tests.system.sagas.reruns.pages import link, submit

pytestmark = pytest.mark.slow

PARKED_COUNT = 20


async def form(browser, button):
    return await browser.get(link(await browser.get("/sagas/s"), button))


async def test_a_function_is_started_signalled_and_shown(node, operator, cli, browser):
    await cli(f"definition apply {renew.function.__module__}:renew")
    bill = json.dumps({"card": "expired", "customer": MARKUP})
    await cli(f"saga start renew --id s --input '{bill}'")
    await operator.once(awaits_card)
    await cli("""saga signal s coupon --payload '{"number": "1"}'""")
    assert "Its signals: card_updated, coupon." in await cli("saga signal s card_updated-1 --payload {}", 1)
    assert "no retries are scheduled" in await cli("saga retry s")

    shown = await cli("saga get s")
    assert f"input: card='expired', customer={MARKUP!r}" in shown
    assert "waiting: the function waits for the signal card_updated" in shown
    assert "queued signals: coupon" in shown

    page = (await browser.get("/sagas/s")).text
    assert "the function waits for the signal card_updated" in page
    assert html.escape(MARKUP) in page
    assert MARKUP not in page
    assert ">waiting for card_updated" in (await browser.get("/sagas")).text

    await submit(browser, await form(browser, "Signal card_updated"), payload='{"number": "good"}')
    watched = await cli("saga watch s --step mail")
    assert f"input: card='expired', customer={MARKUP!r}" in watched
    assert "child s~mail" in watched
    assert "s~mail" in await cli("saga list --parent s")
    assert "s~mail" in (await form(browser, "List all")).text
    assert re.search(r"#2 .* started", await cli("saga get s --step amends_run"))
    assert "base64" not in await cli("saga get s --json")


async def test_event_ids_tell_signals_apart_and_the_untaken_ones_are_shown(node, operator, cli, browser):
    handle = await node.client.start(renew, Bill("ann", "expired"), saga_id="s")
    await operator.once(awaits_card)
    coupon = '{"number": "1"}'

    def send_blocking():
        with SyncSagaClient(node.address) as client:
            client.signal("s", "coupon", Card("1"), event_id="a")
            client.handle(renew, "s").signal("coupon", Card("1"), event_id="b")

    await asyncio.to_thread(send_blocking)
    for event_id in "bc":
        await cli(f"saga signal s coupon --payload '{coupon}' --event-id {event_id}")
    await submit(browser, await form(browser, "Signal coupon"), payload=coupon, event_id="d")
    assert "unused" not in await cli("saga get s")

    await handle.signal("card_updated", Card("good"))
    assert (await handle.wait()).untaken_signals == ("coupon",) * 4
    assert "unused signals: coupon" in await cli("saga get s")
    assert "Unused signals" in (await browser.get("/sagas/s")).text

    assert "signal lost" in await cli("saga list --unchecked")
    assert "1 unchecked" in (await browser.get("/")).text
    await submit(browser, await form(browser, "Mark as checked"))
    assert "signal lost" not in await cli("saga list --unchecked")


async def test_a_definition_survives_an_export(node, cli, browser, tmp_path):
    await node.client.run(renew, Bill("ann"))
    (tmp_path / "renew.json").write_text(await cli("definition get renew --json"))
    assert "unchanged" in await cli(f"definition apply {tmp_path}/renew.json")
    assert "card_updated" in await cli("definition get renew")
    assert re.search(r"renew +\w+ +function", await cli("definition list"))
    assert "This saga is a function" in (await browser.get("/definitions/renew")).text


@pytest.mark.parametrize("tool", ["cli", "console"])
async def test_a_failed_run_shows_its_exception_and_a_resolution_gives_the_output(node, operator, cli, browser, tool):
    world.is_broken = True
    handle = await node.client.start(renew, Bill("ann"), saga_id="s")
    letter = await operator.open_letter("amends_run")

    if tool == "cli":
        shown = await cli("saga get s")
        assert re.search("FUNCTION_RAISED +run failed", shown)
        assert "--response" in await cli(f"deadletter resolve {letter} happened --reason x", 1)
        await cli(f"""deadletter resolve {letter} happened --reason x --response '{{"payment": "cash"}}'""")
    else:
        assert "launches the function again" in (await form(browser, "Retry")).text
        bulk_form = (await browser.get("/dead-letters/resolve")).text
        assert "the response is required" in bulk_form
        assert "did-not-happen" not in bulk_form
        resolving = await form(browser, "Resolve")
        shown = resolving.text
        assert "did-not-happen" not in shown
        await submit(browser, resolving, resolution="happened", response='{"payment": "cash"}')

    assert "the function raised KeyError" in shown
    assert "the response becomes its output" in shown
    assert (await handle.wait()).output == Receipt("cash")


async def test_an_abort_during_a_pivot_is_reported_as_stored(node, operator, cli, capsys):
    world.is_bank_slow = True
    await node.client.start(renew, Bill("ann", "expired"), saga_id="s")
    before = await operator.once(lambda saga: saga.pivot_open)

    answer = await cli("saga abort s --reason x", 1)
    assert "is stored" in answer
    assert "refused" not in answer
    assert "abort pending" in await cli("saga list")
    assert "past the point of no return" not in await cli("saga get s")

    view = PipeView(console(), Display())
    for saga in (before, await operator.saga(), await operator.saga()):
        view.show_saga(saga)
    assert capsys.readouterr().out.count("abort pending") == 1

    world.is_bank_slow = False
    await operator.wait_for_state("COMPENSATED")
    assert "waits for a signal" in await cli("saga rerun s --reason x", 1)


async def test_the_consoles_advice_ends_a_saga_whose_pivot_hangs(node, operator, cli, browser):
    world.is_bank_slow = True
    await node.client.start(book, Bill("ann"), saga_id="s")
    await operator.once(lambda saga: saga.pivot_open)
    page = await submit(browser, await form(browser, "Abort"))
    assert "Abort pending" in page.text

    for command in re.findall("<code>amends (.*?)</code>", page.text):
        await cli(command)
    assert not (await operator.wait_for_state("COMPENSATED")).attention_required

    world.is_bank_slow = False
    await submit(browser, await form(browser, "Rerun"))
    await operator.wait_for_state("COMMITTED", "s~re-run")


async def test_a_hold_keeps_the_launch_back(node, operator, cli, browser):
    await cli("hold place participant billing --reason maintenance")
    await node.client.start(book, Bill("ann"), saga_id="s")
    await operator.once(lambda saga: saga.waits_for)
    assert "on hold" in await cli("saga get s")
    assert "hold on participant billing" in (await browser.get("/sagas/s")).text
    assert "book" in await cli("saga list --participant billing")

    await cli("hold release participant billing --reason done")
    await operator.wait_for_state("COMMITTED")


async def test_a_terminated_function_takes_its_childs_outcome_after_a_retry(node, operator, cli):
    await node.client.run(renew, Bill("ann"))
    await cli("hold place definition notify --reason maintenance")
    await node.client.start(renew, Bill("ann"), saga_id="s")
    await operator.once(lambda saga: saga.suspended and saga.point_of_no_return_passed and not saga.pivot_open)
    assert "the function waits for the child saga s~mail" in await cli("saga get s")

    await cli("saga terminate s --reason x")
    letter = await operator.open_letter("mail")
    resolve = f"""deadletter resolve {letter} happened --reason x --response '{{"text": "by hand"}}'"""
    assert "retry the dead letter to take its outcome" in await cli(resolve, 1)

    await cli("hold release definition notify --reason done")
    await cli("deadletter retry-all --saga s --reason x")
    await operator.wait_for_state("COMMITTED")


async def test_a_revert_and_one_command_finish_the_sagas_of_a_bad_deployment(node, operator, cli, caplog):
    world.is_broken = True
    saga_ids = [f"s-{number}" for number in range(PARKED_COUNT)]
    for number, saga_id in enumerate(saga_ids):
        await node.client.start(book, Bill("early" if number % 2 else "late"), saga_id=saga_id)
    for saga_id in saga_ids:
        await operator.open_letter("amends_run", saga_id=saga_id)

    world.is_broken = False
    report = await cli("deadletter retry-all --step amends_run --reason reverted")
    for reason in ("FUNCTION_RAISED", "HISTORY_MISMATCH"):
        assert f"{PARKED_COUNT // 2} of Billing/RunBook, {reason}" in report
    for saga_id in saga_ids:
        await operator.wait_for_state("COMMITTED", saga_id)

    assert world.effects == Counter((saga_id, effect) for saga_id in saga_ids for effect in ("seat", "payment"))
    assert len([record for record in caplog.records if record.exc_info]) == 2


async def parked_past_its_pivot(node, operator, saga_id):
    world.is_broken_after_payment = True
    await node.client.start(renew, Bill("ann"), saga_id=saga_id)
    letter = await operator.open_letter("amends_run", saga_id=saga_id)
    world.is_broken_after_payment = False
    return letter


@pytest.mark.sampled(2)
@pytest.mark.parametrize("tool", ["cli", "console"])
@pytest.mark.parametrize(("name", "value"), [("saga", "s"), ("cause", "terminated")])
async def test_a_bulk_retry_takes_a_terminated_saga_only_by_name(node, operator, cli, browser, *, tool, name, value):
    async def retry_all(name, value):
        if tool == "cli":
            return await cli(f"deadletter retry-all --{name} {value} --reason x")
        page = await browser.get(f"/dead-letters/retry?{name}={value}")
        await submit(browser, page, rate="50")
        return page.text.lower()

    for saga_id in ("s", "other"):
        await parked_past_its_pivot(node, operator, saga_id)
    await cli("saga terminate s --reason cancelled")

    assert "left out: 1 dead letter" in await retry_all("step", "amends_run")
    await operator.wait_for_state("COMMITTED", "other")
    assert (await operator.saga()).attention_required

    assert "left out" not in await retry_all(name, value)
    await operator.wait_for_state("COMMITTED")


async def test_an_id_from_before_a_termination_can_be_resolved_but_not_retried(node, operator, cli):
    """A bulk retry that is under way has such ids."""
    letter = await parked_past_its_pivot(node, operator, "s")
    await cli("saga terminate s --reason cancelled")
    earlier, current = (await operator.saga()).dead_letters
    assert current.last_error == earlier.last_error
    assert current.error_reason == "FUNCTION_RAISED"

    assert "already closed" in await cli(f"deadletter retry {letter} --reason x", 1)
    await cli(f"""deadletter resolve {letter} happened --reason x --response '{{"payment": "cash"}}'""")
    await operator.wait_for_state("COMMITTED")
