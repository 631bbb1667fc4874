"""The CLI, the console and the trace say what a function has vouched for when it rolled back past its pivot."""

from datetime import timedelta

import pytest

from amends import PastPointOfNoReturnError, RunningSaga, Service, Signal
from tests.support.scenarios.billing import MARKUP
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.races import serving
from tests.support.telemetry.receiver import receiver
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

bank = Service("operators.Bank", barrier=False)
returned = Signal("returned")


@bank.step
async def debit() -> None:
    pass


@debit.compensate
async def credit() -> None:
    pass


@bank.step
async def transfer() -> None:
    pass


@bank.step(compensation=False)
async def mail() -> None:
    pass


@bank.saga(timeout=timedelta(hours=1), signals=[returned])
async def payout(saga: RunningSaga) -> None:
    await saga.call(debit())
    await saga.pivot(transfer())
    await saga.call(mail())
    await saga.receive(returned)
    await saga.roll_back(MARKUP, reason="BANK_FAILED", undone="transfer")


async def roll_back_after_a_late_abort(node):
    async with serving("bank", bank, node.address):
        handle = await node.client.start(payout(), saga_id="s")
        async for saga in handle.watch():
            if saga.suspended and saga.point_of_no_return_passed:
                break
        with pytest.raises(PastPointOfNoReturnError):
            await handle.abort("the seller has cancelled")
        await handle.signal(returned)
        assert (await handle.wait()).reason == "BANK_FAILED"


async def test_the_cli_and_the_console_say_what_the_function_has_vouched_for(node, cli, browser):
    await roll_back_after_a_late_abort(node)

    page = (await browser.get("/sagas/s")).text
    assert MARKUP not in page
    assert "/sagas/s/rerun" not in page
    for shown in (await cli("saga get s"), page):
        text = " ".join(shown.split())
        assert "vouches that the effect of transfer is gone" in text
        assert "the effect of mail may stay" in text
        assert "begins: BANK_FAILED, and the function vouches for transfer" in text
        assert "came after the point of no return, and undid nothing" in text


@pytest.mark.telemetry
async def test_the_trace_keeps_the_point_of_no_return_and_names_the_undone_steps(tmp_path):
    async with receiver() as sink, in_process_coordinator(tmp_path, otlp_endpoint=f"http://{sink.address}") as node:
        await roll_back_after_a_late_abort(node)
        await eventually(lambda: any(span.name == "saga payout" for span in sink.spans), what="the saga span")

    spans = {span.name: span for span in sink.spans}
    assert spans["point of no return"]["amends.step"] == "transfer"
    assert spans["saga payout"]["amends.saga.undone_steps"] == "transfer"
