"""Access control, escaping and errors, without a browser."""

import html
import re
from dataclasses import dataclass

import pytest
from opentelemetry.sdk.trace import TracerProvider

import amends
from amends import Compensated
from amends.cli.console import visit as visits
from amends.cli.console.app import COMMANDS, VIEWS
from amends.cli.console.visit import Visit
from amends.v1.saga_pb2 import Saga
from tests.sdk.cli.console.site import INPUT, MARKUP, Note, submit, waiting
from tests.support.security import CARD, Store
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.asyncio(loop_scope="module")]
LETTER = "?letter=s1/keep/compensation/1"
RETRY = f"/sagas/s1/retry{LETTER}"


@dataclass
class Answer:
    is_final: bool


def paths(routes):
    return [path.format(id="s1", name="failing") for path in routes]


@pytest.mark.slow
async def test_every_page_needs_sign_in_and_every_command_an_operator(site):
    await site.fail("s1")
    async with site.http() as anonymous, site.http("viewer") as viewer:
        for path in paths(VIEWS | COMMANDS):
            assert (await anonymous.get(path)).headers["location"].startswith("/sign-in?")
        for token in ("", "wrong", "two\nlines é", site.tokens["expired"]):
            assert (await submit(anonymous, "/sign-in", token=token)).status_code == 401
        assert (await submit(anonymous, "/sign-in", token=site.tokens["shop"])).status_code == 403
        for path in (*paths(COMMANDS), RETRY):
            assert "needs the operator role" in (await submit(viewer, path, reason="x")).text
        assert (await viewer.get("/sagas/s1?reveal=1")).status_code == 403

        await submit(viewer, "/sign-out")
        assert (await viewer.get("/")).status_code == 303

    assert (await site.sagas.get("s1")).attention_required


@pytest.mark.slow
async def test_form_and_saga_page_show_an_ignored_signal(site):
    saga = amends.Saga("picky", input=Note)
    saga.wait_for("answer", Answer, until=lambda answer: answer.is_final)

    handle = await site.sagas.start(saga, Note([]), saga_id="picky")
    async with site.http("operator") as client:
        response = await submit(client, "/sagas/picky/signal?step=answer", reason="x", payload='{"is_final": false}')
        assert response.status_code == 400
        assert "The step ignored this signal" in response.text
        assert "ignored 1 signal that" in (await client.get("/sagas/picky")).text

        for _ in range(10):
            await handle.signal("answer", Answer(is_final=False))
        assert "ignored ten or more signals" in (await client.get("/sagas/picky")).text

    await handle.signal("answer", Answer(is_final=True))
    await handle.result()


@pytest.mark.slow
async def test_retry_forms_take_a_timeout(site):
    await site.fail("s1")
    async with site.http("operator") as client:
        for path in (RETRY, "/dead-letters/retry"):
            assert 'name="timeout"' in (await client.get(path)).text
            assert "Invalid timeout" in (await submit(client, path, reason="x", timeout="2h")).text
        assert (await submit(client, RETRY, reason="x", timeout="30s")).status_code == 303
        assert "timeout_s" in (await client.get("/audit")).text


@pytest.mark.slow
async def test_forged_requests_change_nothing(site):
    await site.fail("s1")
    async with site.http("operator") as client:
        assert (await client.get("/", headers={"host": "localhost.other.test"})).status_code == 400
        for forged in ({"csrf": ""}, {"csrf": "é"}, {"headers": {"origin": "http://127.0.0.1:1"}}):
            assert (await submit(client, RETRY, reason="x", **forged)).status_code == 403
        assert (await submit(client, RETRY, reason=" ")).status_code == 400
        assert (await client.get(f"{RETRY}&reason=x")).status_code == 200

        for target in ("//other.test", "/%5Cother.test", "/%09/other.test", "https://other.test"):
            response = await submit(client, f"/sign-in?next={target}", token=site.tokens["operator"])
            assert response.headers["location"] == "/"
        assert "HttpOnly" in response.headers["set-cookie"]
        assert site.tokens["operator"] not in response.headers["set-cookie"]

    assert (await site.sagas.get("s1")).attention_required


@pytest.mark.slow
async def test_pages_escape_markup_and_redact_payloads(site):
    with TracerProvider().get_tracer("test").start_as_current_span("request") as span:
        await site.fail("s1")
    async with site.http("operator") as client, site.sagas.open(saga_id="c1") as driven:
        await driven.call("own", Store.with_request(INPUT))
        await submit(client, "/holds/new", scope="definition", target="other", reason=MARKUP)
        for path in (*paths(VIEWS.keys() - {"/jobs/{id}"}), "/sagas/c1", f'/sagas?label=a=">{MARKUP}'):
            response = await client.get(path)
            assert response.status_code == 200, path
            assert "default-src 'none'" in response.headers["content-security-policy"]
            assert "<i " not in response.text
            assert CARD not in response.text

        assert MARKUP in html.unescape((await client.get("/sagas/c1")).text)
        assert "failing · keep · vault" in (await client.get("/")).text

        revealed = (await client.get("/sagas/s1?reveal=1")).text
        assert CARD in revealed
        assert f'href="https://traces.test/{span.get_span_context().trace_id:032x}"' in revealed


@pytest.mark.slow
async def test_bad_urls_get_an_explanation(site):
    async with site.http("operator") as client:
        for path, status, text in (
            ("/sagas/missing", 404, "SAGA_NOT_FOUND"),
            ("/sagas/%00%ff", 400, "saga_id"),
            (f"/sagas?since={MARKUP}", 400, "Invalid since"),
            ("/sagas?page=x", 400, "page_token"),
            ("/dead-letters/retry?partcipant=x", 400, "Unknown filter"),
            ("/retries/new?failing_methd=x", 400, "Unknown filter"),
            ("/?period=x", 400, "must be one of"),
            (RETRY, 404, "not open"),
            ("/nothing", 404, "no such page"),
        ):
            response = await client.get(path)
            assert response.status_code == status, path
            assert text in response.text, path
            assert "<i " not in response.text, path


@pytest.mark.slow
async def test_paging_keeps_a_relative_time_filter(site):
    for number in range(27):
        await site.sagas.start(waiting, Note([]), saga_id=f"w{number}")
    async with site.http("viewer") as client:
        first = (await client.get("/sagas?since=2h")).text
        second = (await client.get(html.unescape(re.search(r'href="([^"]+)">Next page', first)[1]))).text
    assert len(set(re.findall(r"/sagas/w\d+", first + second))) == 27
    assert second.count(">waiting for approval<") == 2


@pytest.mark.slow
async def test_abort_resolve_and_bulk_resolve(site):
    await site.fail("s1", "s2")
    handle = await site.sagas.start(waiting, Note([]), saga_id="w1")
    finding = {"reason": "checked", "resolution": "undone-by-hand"}

    async with site.http("operator") as client:
        await submit(client, "/sagas/w1/abort", reason="cancelled")
        assert isinstance(await handle.wait(), Compensated)
        assert (await submit(client, f"/sagas/s1/resolve{LETTER}", **finding)).status_code == 303
        assert "has changed" in (await submit(client, "/dead-letters/resolve", rate=9, total=2, **finding)).text
        assert "positive" in (await submit(client, "/dead-letters/resolve", rate="nan", total=1, **finding)).text

        job = (await submit(client, "/dead-letters/resolve", rate=9, total=1, **finding)).headers["location"]
        while "Running" in (await client.get(job)).text:
            await pause()

    for saga_id in ("s1", "s2"):
        saga = await site.sagas.get(saga_id)
        assert saga.state == Saga.STATE_COMPENSATED
        assert saga.intents[-1].resolved_by == "operator"

    assert not site.vault.undone


@pytest.mark.slow
async def test_only_a_signed_in_operator_stops_a_bulk_run(site):
    await site.fail("s1", "s2")
    fields = {"reason": "checked", "resolution": "undone-by-hand", "rate": 0.01, "total": 2}

    async with site.http("operator") as operator, site.http("viewer") as viewer, site.http("operator") as former:
        job = (await submit(operator, "/dead-letters/resolve", **fields)).headers["location"]
        await submit(former, "/sign-out")

        assert (await submit(viewer, f"{job}/stop")).status_code == 403
        assert (await submit(former, f"{job}/stop")).headers["location"].startswith("/sign-in")
        assert "Running" in (await operator.get(job)).text

        assert (await submit(operator, f"{job}/stop")).headers["location"] == job


@pytest.mark.slow
async def test_a_token_that_has_expired_neither_shows_nor_stops_a_bulk_run(site, monkeypatch):
    await site.fail("s1", "s2")
    fields = {"reason": "checked", "resolution": "undone-by-hand", "rate": 0.01, "total": 2}
    authenticate = Visit.authenticate

    async with site.http("operator") as operator, site.http("operator") as other_tab:
        job = (await submit(operator, "/dead-letters/resolve", **fields)).headers["location"]
        monkeypatch.setattr(visits, "RESUME_TIMEOUT_S", 60)
        monkeypatch.setattr(Visit, "authenticate", lambda visit, _: authenticate(visit, site.tokens["expired"]))

        assert (await operator.get(job)).headers["location"].startswith("/sign-in")
        assert (await submit(other_tab, f"{job}/stop")).headers["location"].startswith("/sign-in")
