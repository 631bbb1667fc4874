"""Lists by parent, and the children that a parent's timeline nests."""

import asyncio
import re
from dataclasses import dataclass
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from amends import ParticipantServer, Rejected, Retry, Saga, Service
from amends.cli.console.config import Config
from amends.cli.console.pages import sagas as saga_pages
from amends.cli.console.server import serve_console
from tests.sdk.cli.console.site import MARKUP
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@dataclass
class Parcel:
    city: str


@dataclass
class Order:
    parcels: list[Parcel]


depot = Service("families.Depot", barrier=False)


@depot.step
async def book(parcel: Parcel) -> None:
    if parcel.city == "Atlantis":
        raise Rejected(MARKUP)


shipment = Saga("shipment", input=Parcel)
shipment.retriable("book", book(shipment.input), retry=Retry(maximum_refusal_count=1))
order = Saga("order", input=Order)
order.for_each("ship", order.input.parcels, shipment, kind="retriable", concurrency=64)
survey = Saga("survey", input=Order)
survey.for_each("ask", survey.input.parcels, book, kind="retriable")
survey.wait_for("reply", Parcel, best_effort=True)
tour = Saga("tour", input=Order)
tour.retriable("order", order(tour.input))
tour.retriable("survey", survey.detached(tour.input))


def parcels(count, *more):
    return Order([Parcel(city) for city in ("Oslo",) * count + more])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def family(tmp_path_factory):
    async with in_process_coordinator(tmp_path_factory.mktemp("families")) as node:
        server = ParticipantServer("depot", coordinator=node.address, port=0, stop_grace_s=0)
        server.add(depot)
        async with (
            server,
            serve_console(Config(coordinator=node.address, port=0)) as url,
            httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as web,
        ):
            await server.announced()
            await node.client.run(shipment, Parcel("Oslo"), saga_id="taken~ship.0")
            await node.client.run(order, parcels(1), saga_id="taken")
            await node.client.run(tour, parcels(14), saga_id="tour")
            yield SimpleNamespace(sagas=node.client, web=web, url=url)


async def shown(family, path, text=""):
    async with asyncio.timeout(60):
        while text not in (page := (await family.web.get(path)).raise_for_status().text):
            await pause()
    return page


def nested(page):
    """Return the ids of the children whose state the timeline shows."""
    return re.findall(r'Child saga</span> <a class="id" href="/sagas/([^"]+)">[^<]+</a>\s*<span class="badge"', page)


def listed(page):
    return re.findall(r'<td class="text"><a class="id" href="/sagas/([^"]+)"', page)


async def test_a_timeline_nests_children_and_follows_a_detached_one(family):
    page = await shown(family, "/sagas/tour", "signal by")
    assert nested(page) == ["tour~order", "tour~survey"]
    assert page.count('class="lane nested"') == 2 * (1 + 12)
    assert "the last 12 of 15 rows" in page
    assert "hx-trigger" in page
    await family.sagas.signal("tour~survey", "reply", Parcel("Oslo"))
    await family.sagas.handle(survey, "tour~survey").wait()
    assert "hx-trigger" not in await shown(family, "/sagas/tour")


async def test_an_unrelated_saga_with_a_derived_id_is_no_child(family):
    assert nested(await shown(family, "/sagas/taken")) == ["taken~ship.0-2"]
    assert listed(await shown(family, "/sagas?parent=taken")) == ["taken~ship.0-2"]
    assert listed(await shown(family, "/sagas?without_parent=on&definition=shipment")) == ["taken~ship.0"]


async def test_large_children_end_the_nesting(family, monkeypatch):
    monkeypatch.setattr(saga_pages, "MAX_CHILD_BYTES", 1)
    page = await shown(family, "/sagas/tour")
    assert nested(page) == ["tour~order"]
    assert 'Child saga</span> <a class="id" href="/sagas/tour~survey">' in page


async def test_an_invalid_parent_is_shown_as_text(family):
    response = await family.web.get("/sagas", params={"parent": f'">{MARKUP}'})
    assert response.status_code == 400
    assert listed(response.text) == []
    assert "parent_saga_id" in response.text
    assert "<i class=" not in response.text


@pytest.mark.timeout(300)
@pytest.mark.parametrize("count", [60, pytest.param(1_000, marks=pytest.mark.exhaustive)])
async def test_a_wide_parent_has_small_pages(family, count):
    name = f"wide-{count}"
    await family.sagas.start(order, parcels(count - 1, "Atlantis"), saga_id=name)
    async for saga in family.sagas.watch(name):  # Polling the page would slow the coordinator, which shares the loop.
        if any(each.last_error for each in saga.intents):
            break
    summary = await shown(family, f"/sagas/{name}", f"{count - 1} items")

    assert nested(summary) == [f"{name}~ship.{count - 1}"]
    assert f'href="/sagas?parent={name}"' in summary

    calls = await shown(family, f"/sagas/{name}?show=ship&offset={count - 30}")
    assert len(nested(calls)) == saga_pages.MAX_CHILDREN
    assert f"{name}~ship.{count - 1}" in nested(calls)
    for page in (summary, calls):
        assert len(page) < 150_000
        assert "<i class=" not in page

    first = await shown(family, f"/sagas?parent={name}")
    following = re.search(r'id="next" class="button" href="([^"]+)"', first)[1].replace("&amp;", "&")
    both = {*listed(first), *listed(await shown(family, following))}

    assert len(both) == 50
    assert all(each.startswith(f"{name}~ship.") for each in both)
    assert len({saga.saga_id async for saga in family.sagas.list(parent=name)}) == count
