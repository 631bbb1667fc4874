"""The credentials of a declined request reach no ledger row, console page or span."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import aiohttp
import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from amends import ParticipantServer, RunningSaga, Service
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.telemetry.receiver import receiver
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.security]

SECRET = "canary"
HEADERS = {"X-Signature": SECRET, "Cookie": f"session={SECRET}"}

payments = Service("secrets.Payments", barrier=False)


class PaymentError(Exception):
    pass


async def with_aiohttp(url):
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.post(url, headers=HEADERS)


async def with_httpx(url):
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:  # noqa: S501 - it uses no TLS
        response = await client.post(url, headers=HEADERS)
    response.raise_for_status()


CLIENTS = {"aiohttp": with_aiohttp, "httpx": with_httpx}
QUOTES = {
    "str": lambda error: [f"no payment: {error}"],
    "repr": lambda error: [f"no payment: {error!r}"],
    "argument": lambda error: ["no payment", error],
}


@payments.step(rejects=PaymentError, compensation=False)
async def charge(port: int, client: str, quote: str) -> None:
    try:
        await CLIENTS[client](f"http://ann:{SECRET}@127.0.0.1:{port}/charges?key={SECRET}")
    except Exception as error:
        raise PaymentError(*QUOTES[quote](error)) from error


@payments.saga(timeout=timedelta(hours=1))
async def checkout(saga: RunningSaga, port: int, client: str, quote: str) -> None:
    await saga.call(charge(port, client, quote))


async def decline(_request):
    return web.Response(status=402)


def rows_of(ledger):
    with closing(sqlite3.connect(ledger)) as database:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return str([database.execute(f"SELECT * FROM {table}").fetchall() for (table,) in tables])


async def test_rejection_shows_the_decline_without_the_credentials(tmp_path, monkeypatch):
    own_spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(own_spans))
    monkeypatch.setattr("amends._steps.tracing._tracer", provider.get_tracer("amends"))
    cases = {f"{client}-{quote}": (client, quote) for client in CLIENTS for quote in QUOTES}

    async with (
        RawTestServer(decline) as vendor,
        receiver() as sink,
        in_process_coordinator(tmp_path, otlp_endpoint=f"http://{sink.address}") as node,
        serve_console(Config(coordinator=node.address, port=0)) as console_url,
        httpx.AsyncClient(base_url=console_url, trust_env=False, timeout=30) as browser,
    ):
        server = ParticipantServer("payments", coordinator=node.address, stop_grace_s=0, exception_details=True)
        server.add(payments)
        async with server:
            await server.announced()
            for saga_id, case in cases.items():
                handle = await node.client.start(checkout(vendor.port, *case), saga_id=saga_id)
                await handle.wait()

        await eventually(lambda: sum(span.name.startswith("saga ") for span in sink.spans) == len(cases), what="spans")
        pages = [await browser.get(f"/sagas/{saga_id}") for saga_id in cases]

    for text in (rows_of(tmp_path / "ledger.db"), *(page.text for page in pages)):
        assert "no payment" in text
        assert "Payment Required" in text
        assert SECRET not in text

    assert "PAYMENT_ERROR" in str(sink.spans)
    assert SECRET not in str(sink.spans)
    assert own_spans.get_finished_spans()
    assert SECRET not in "".join(span.to_json() for span in own_spans.get_finished_spans())
