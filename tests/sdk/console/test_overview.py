"""What the overview says after rollbacks, and where its links lead."""

import asyncio
import html
import re
from dataclasses import dataclass
from datetime import timedelta

import grpc
import httpx
import pytest

import amends
from amends import Rejected, Retry, Saga, Service, TryLater
from amends._console import rollbacks
from amends._console.config import Config
from amends._console.server import serve_console
from amends.participant.errors import OutcomeUnknownError
from amends_coordinator.grpc_api.servicers import listing
from tests.sdk.console.site import MARKUP

pytestmark = [pytest.mark.console, pytest.mark.slow]

ODD_REASON = "<b>NO&given_up=on#</b>"


@dataclass
class Order:
    answer: str


shop = Service("overview.Shop", barrier=False)


@shop.step
async def charge(order: Order) -> None:
    if order.answer == "503":
        raise OutcomeUnknownError("503")
    if order.answer == "busy":
        raise TryLater("busy")
    code = grpc.StatusCode.NOT_FOUND if order.answer == "NO_USER" else grpc.StatusCode.FAILED_PRECONDITION
    raise Rejected(MARKUP, reason=order.answer, code=code)


@charge.compensate
async def refund(order: Order, response: None) -> None:
    pass


order = Saga("order", input=Order)
order.step("charge", charge(order.input), retry=Retry(maximum_attempts=1))
hurried = Saga("hurried", input=Order, timeout=timedelta(milliseconds=100))
hurried.read_only("charge", charge(hurried.input))


@pytest.fixture
async def client(tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop]) as embedded:
        yield embedded


@pytest.fixture
async def web(client):
    async with (
        serve_console(Config(coordinator=client.target, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as http,
    ):
        yield http


async def roll_back(client, answer, count, saga=order):
    handles = [await client.start(saga, Order(answer)) for _ in range(count)]
    await asyncio.gather(*(handle.wait() for handle in handles))
    return {handle.saga_id for handle in handles}


def links(page, title):
    return [html.unescape(url) for url in re.findall(rf'href="([^"]+)"[^>]*>{title}<', page)]


async def listed(web, url):
    return set(re.findall(r'class="id" href="/sagas/([^"]+)"', (await web.get(url)).text))


async def test_each_group_links_to_its_own_sagas(client, web):
    declined = await roll_back(client, ODD_REASON, 4)
    assert "All clear" in (await web.get("/")).text

    unproven = await roll_back(client, "503", 3)
    timed_out = await roll_back(client, "busy", 2, hurried)
    page = (await web.get("/")).text
    assert "All clear" not in page
    assert "<b>NO" not in page
    assert await listed(web, links(page, "5 given up")[0]) == unproven | timed_out
    assert await listed(web, links(page, "3 unproven")[0]) == unproven
    assert [await listed(web, url) for url in links(page, "List")] == [unproven, timed_out, declined]
    _, rerun_timed_out, rerun_declined = links(page, "Rerun")
    assert "Rerun 2 sagas?" in (await web.get(rerun_timed_out)).text
    assert "Rerun 4 sagas?" in (await web.get(rerun_declined)).text


async def test_newer_rejections_do_not_hide_a_given_up_saga(client, web, monkeypatch):
    monkeypatch.setattr(rollbacks, "SAMPLE_SIZE", 2)
    await roll_back(client, "busy", 1, hurried)
    await roll_back(client, "DECLINED", 3)
    page = (await web.get("/")).text
    assert "1 given up" in page
    assert re.findall(r"<td>(\d+\+?)</td>\s*<td class=\"text\">", page) == ["1", "2+"]


async def test_a_search_that_ends_early_is_not_all_clear(client, web, monkeypatch):
    """Only the failed action tells these rejections from lookups after a timeout, so a page reads few of them."""
    monkeypatch.setattr(listing, "SAGA_BATCH", 2)
    monkeypatch.setattr(listing, "MAX_DOUBTFUL", 2)
    timed_out = await roll_back(client, "busy", 3, hurried)
    await roll_back(client, "NO_USER", 3)
    page = (await web.get("/")).text
    assert "did not cover the whole period" in page
    assert "All clear" not in page
    for page_size in (1, 100):
        found = [saga.saga_id async for saga in client.list(given_up=True, page_size=page_size)]
        assert sorted(found) == sorted(timed_out)
