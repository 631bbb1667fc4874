"""A rehearsal warns of what production would refuse or do differently, and a fault matrix reports that once."""

import asyncio
import sys
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1 import health

import amends
from amends import Committed, DeadLetterNotice, ParticipantServer, Saga, Service
from amends.participant import InvalidParticipantError, StepInterceptor
from amends.testing import Rehearsal, run
from amends.testing.runner import main
from tests.sdk.testing.visits import Visit, desk, greet, other, visit

pytestmark = pytest.mark.virtual_time


@other.step
async def call(visit: Visit) -> None:
    del visit


@other.step
async def page(notice: DeadLetterNotice) -> None:
    del notice


def warnings_of(caplog, participants, saga=None, **options):
    async def rehearse():
        async with Rehearsal(participants, **options) as rehearsal:
            assert isinstance(await rehearsal.run(saga or visit(), Visit()), Committed)
            rehearsal.kill()
            await asyncio.sleep(20)
        return rehearsal.warnings

    found = run(rehearse)
    assert found == [each.getMessage() for each in caplog.records if each.name == "amends.testing"]
    return found


class SyncHealth(health.HealthServicer):
    def List(self, request, context):
        raise NotImplementedError


class Duck:
    async def intercept_service(self, continuation, details):
        return await continuation(details)


class Interceptor(Duck, grpc.aio.ServerInterceptor):
    pass


def test_a_valid_program_gets_no_warning(caplog):
    saga = visit(lambda saga: saga.retriable("call", call(saga.input), participant="b"))
    options = {"interceptors": {"a": [Interceptor()]}, "settings": {"abort_grace_s": 1}}
    assert warnings_of(caplog, {"a": [desk], "b": [other]}, saga, **options) == []


@pytest.mark.parametrize(
    ("name", "servicers", "interceptors"),
    [
        pytest.param("Back Office", [other], [], id="name"),
        pytest.param("b", [], [], id="no service"),
        pytest.param("b", [other, other], [], id="service twice"),
        pytest.param("b", [SyncHealth()], [], id="sync stream"),
        pytest.param("b", [other], [Duck()], id="not an interceptor"),
        pytest.param("b", [other], [StepInterceptor("b")], id="step interceptor"),
    ],
)
def test_a_refusal_of_the_server_is_a_warning(caplog, name, servicers, interceptors):
    async def serve():
        server = ParticipantServer(name, coordinator="unix:unused", interceptors=interceptors)
        for each in servicers:
            server.add(each)
        await server.start()

    with pytest.raises(InvalidParticipantError) as refusal:
        run(serve)
    (warning,) = warnings_of(caplog, {"a": [desk], name: servicers}, interceptors={name: interceptors})
    assert warning.endswith(f"would refuse participant {name!r}: {refusal.value} [refused-participant]")


def unserved_child(saga):
    child = Saga("child", input=Visit)
    child.retriable("call", call(child.input))
    saga.retriable("child", child(saga.input), when=saga.input.is_urgent)


UNSERVED = {
    "skipped step": lambda: visit(lambda saga: saga.retriable("call", call(saga.input), when=saga.input.is_urgent)),
    "on_compensated": lambda: visit(lambda saga: saga.on_compensated("call", call(saga.input))),
    "on_dead_letter": lambda: visit(lambda saga: saga.on_dead_letter(page)),
    "child": lambda: visit(unserved_child),
    "built_by": lambda: visit(built_by=Service("warnings.Builder", barrier=False)),
    "participant": lambda: visit(
        lambda saga: saga.retriable("again", greet(saga.input), participant="b", when=saga.input.is_urgent)
    ),
}


@pytest.mark.provokes("unserved-call")
@pytest.mark.parametrize("case", UNSERVED)
def test_a_saga_that_embedded_mode_refuses_is_a_warning(caplog, case):
    (warning,) = warnings_of(caplog, {"a": [desk]}, UNSERVED[case]())
    assert warning.startswith("embedded mode would refuse saga")
    assert ("participant b is not in" if case == "participant" else "does not serve warnings.") in warning


@pytest.mark.provokes("refused-registration")
def test_a_participant_that_cannot_register_is_a_warning(caplog):
    (warning,) = warnings_of(caplog, {"a": [desk]}, settings={"payload_limit_bytes": 2_000})
    assert "could not register participant 'a': descriptors: has" in warning


def test_too_many_services_are_a_warning(caplog):
    services = [Service(f"warnings.Many{number}", barrier=False) for number in range(64)]
    for each in services:
        each.step(greet.function)
    (warning,) = warnings_of(caplog, {"a": [desk, *services]})
    assert "has 65 services; at most 64" in warning


@pytest.mark.provokes("refused-settings")
def test_invalid_settings_are_a_warning(caplog):
    (warning,) = warnings_of(caplog, {"a": [desk]}, settings={"abort_grace_s": 0})
    with pytest.raises(amends.EmbeddedError) as refusal:
        amends.embedded_address("sqlite:///unopened.db", settings={"abort_grace_s": 0})
    assert warning.endswith(f"{refusal.value} [refused-settings]")


@pytest.mark.provokes("refused-participant")
def test_green_threads_are_a_warning(caplog, monkeypatch):
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda _: True))
    (warning,) = warnings_of(caplog, {"a": [desk]})
    assert "gevent has monkey-patched threading" in warning


@pytest.mark.provokes("client-in-another-thread")
def test_the_client_in_another_thread_is_a_warning():
    async def rehearse():
        async with Rehearsal({"a": [desk]}) as rehearsal:
            await rehearsal.run(visit(), Visit(), saga_id="one")
            await asyncio.to_thread(lambda: asyncio.run(rehearsal.client.get("one")))
        return rehearsal.warnings

    (warning,) = run(rehearse)
    assert "in another thread" in warning


@pytest.mark.parametrize(
    ("matrix", "cases"),
    [("ALONE", ["visit/no-fault", "visit/greet/action/reply-lost"]), ("TOGETHER", ["visit/no-fault"])],
)
def test_a_matrix_reports_a_skipped_sleep_once(capsys, matrix, cases):
    assert main([f"tests.sdk.testing.visits:{matrix}", *(f"--case={case}" for case in cases)]) == 0
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "did not sleep" in line)
    assert line.startswith("warning: step 'rest' of saga 'visit' did not sleep, because its time is before")
