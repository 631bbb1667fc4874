"""The CLI, the console and the client's log show the cause of a wait or a dead letter, with its whole remedy."""

import asyncio
import logging
import re

import grpc
import httpx
import pytest
from typer.testing import CliRunner

from amends import CompensationFailed, ParticipantServer, Rejected, Retry, Saga, Service
from amends._client.rpc.notices import Notices
from amends._steps.refusals import with_code
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause
from tests.system.sagas.locks.desk import Job, desk, quick

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

LONG_ERROR = "a long account of what went wrong, " * 28 + "so do this"
bank = Service("causes.Bank", barrier=False)


def key_reused():
    return with_code(Rejected(LONG_ERROR, reason="BARRIER_KEY_REUSED"), grpc.StatusCode.ABORTED)


@bank.step
async def debit(job: Job) -> None:
    if job.name == "action":
        raise key_reused()


@debit.compensate
async def refund(job: Job, response: None) -> None:
    raise key_reused()


@bank.step
async def credit(job: Job) -> None:
    raise Rejected(LONG_ERROR)


payment = Saga("payment", input=Job)
payment.step("debit", debit(payment.input), compensation_retry=Retry(maximum_attempts=1))
payment.pivot("credit", credit(payment.input))


class Operator:
    def __init__(self, node, participant, http):
        self.client = node.client
        self.participant = participant
        self._address = node.address
        self._http = http

    async def cli(self, *words):
        result = await asyncio.to_thread(CliRunner().invoke, app, [*words, "--coordinator", self._address])
        assert result.exit_code == 0, result.output
        return re.sub(r"(?m)^\d{4}-\S+ \S+ \[.*\n", "", result.stdout)  # without the coordinator's log

    async def page(self, path):
        return (await self._http.get(path)).raise_for_status().text


@pytest.fixture
async def operator(tmp_path):
    async with in_process_coordinator(tmp_path) as node:
        participant = ParticipantServer("shop", coordinator=node.address)
        participant.add(desk)
        participant.add(bank)
        async with (
            participant,
            serve_console(Config(coordinator=node.address, port=0)) as url,
            httpx.AsyncClient(base_url=url, trust_env=False, timeout=30) as http,
        ):
            await participant.announced()
            yield Operator(node, participant, http)


async def test_every_waiter_names_the_failed_holder_whose_dead_letter_counts_them(operator, caplog):
    client = operator.client
    assert isinstance(await client.run(quick, Job("stuck", ["a"], fails=True), saga_id="stuck"), CompensationFailed)
    for number, accounts in enumerate(["ab"] * 20 + ["bc"] * 15 + ["cd"] * 15 + ["d"]):
        await client.start(quick, Job("job", list(accounts)), saga_id=f"w{number}")
    while (await client.get("w50")).waits_for == "its locks":
        await pause()

    waiters = [saga async for saga in client.list(states=["running"])]
    assert [saga.blocking_saga_id for saga in waiters] == ["stuck"] * 51
    assert all("saga stuck" in saga.waits_for for saga in waiters)
    assert "saga w35 gets first; the chain of waits ends at saga stuck" in await operator.cli("saga", "get", "w50")
    assert 'href="/sagas/stuck"' in await operator.page("/sagas/w50")
    for text in (await operator.cli("deadletter", "list"), await operator.page("/dead-letters")):
        assert "51 sagas wait for its locks" in text

    with caplog.at_level(logging.WARNING, "amends.client"):
        await Notices(client.get).check("w50")
    assert "'w50' waits for its locks behind a saga that is blocked: saga 'stuck' needs an operator" in caplog.text


async def test_queues_show_the_sagas_that_wait_for_a_participant_that_is_down(operator, monkeypatch):
    monkeypatch.setattr("amends_coordinator.engine.waits.NOTICEABLE_US", 0)
    await operator.participant.stop()
    for number in range(20):
        await operator.client.start(quick, Job("job", [str(number)]))
    row = r"locks.Desk/Work +20 .* a retry; no running participant serves locks.Desk"
    while not re.search(row, await operator.cli("participant", "queues")):
        await pause()
    assert "no running participant serves locks.Desk" in await operator.page("/participants")

    while "is failing, and holds up 20 sagas" not in await operator.cli("participant", "queues"):
        await pause()
    assert (await operator.cli("saga", "list", "--failing-method", "locks.Desk/Work")).count("RUNNING") == 20


@pytest.mark.parametrize(("call", "resolution"), [("action", "did-not-happen"), ("compensation", "undone-by-hand")])
async def test_a_reused_key_has_a_true_heading_and_names_its_resolution(operator, caplog, call, resolution):
    await operator.client.start(payment, Job(call, []), saga_id="p")
    while not (await operator.client.get("p")).dead_letters:
        await pause()
    letter_id = f"p/debit/{call}/1"
    with caplog.at_level(logging.WARNING, "amends.client"):
        await Notices(operator.client.get).check("p")

    logged = "\n".join(record.getMessage() for record in caplog.records if record.name == "amends.client")
    for text in (await operator.cli("deadletter", "list"), await operator.cli("saga", "get", "p"), logged):
        assert "BARRIER_KEY_REUSED" in text
        assert "OUTCOME_UNKNOWN" not in text
        assert LONG_ERROR in text
        assert f"resolve it as {resolution}" in text
    for path in ("/", "/dead-letters", "/sagas/p", f"/sagas/p/resolve?letter={letter_id}"):
        page = (await operator.page(path)).lower()
        assert "barrier key reused" in page
        assert "outcome unknown" not in page
    assert f"resolve it as {resolution}" in page

    await operator.cli("deadletter", "resolve", letter_id, resolution, "--reason", "checked")
    await operator.client.handle(payment, "p").wait()
    shown = await operator.cli("saga", "get", "p")
    assert "COMPENSATED" in shown
    assert "resolve it as" not in shown


async def test_the_cause_of_a_rollback_is_shown_whole(operator):
    await operator.client.run(payment, Job("compensation", []), saga_id="p")
    lines = (await operator.cli("saga", "get", "p")).splitlines()
    assert lines[1].endswith(LONG_ERROR)
