"""The coordinator validates a repeated step once. Its cache must never accept a step that validation would refuse."""

import pytest
from google.protobuf.any_pb2 import Any

from amends.testing import Rehearsal
from amends.v1.saga_definition_pb2 import Step
from amends.v1.saga_service_pb2 import ExecuteStepRequest
from amends_coordinator.engine.registry.registry import Registry
from amends_coordinator.grpc_api.servicers import step_templates
from amends_coordinator.grpc_api.servicers.execute_step import AddedStepService
from amends_coordinator.grpc_api.servicers.step_templates import Batched, step_key
from amends_coordinator.settings import Settings
from scenario.v1.scenario_pb2 import DoRequest, DoResponse, UndoRequest
from tests.support.api.client_driven import DO, UNDO, NamedSteps, RawClient, call, packed
from tests.support.api.refusals import refused
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

IN_KEY = {
    "step": "other",
    "method": UNDO,
    "request": packed(UndoRequest(name="a")),
    "options": Step(participant="other"),
    "descriptors": {"file": [{"name": "other.proto"}]},
    "on_compensated": True,
    "function": True,
    "tried": True,
    "only_reads": True,
}
"""The fields of `ExecuteStepRequest` that the validation of a step reads, each with another value."""

READ_EACH_TIME = {
    "saga_id", "driver", "wait_timeout", "outcome_count", "compensate", "status", "patch", "cancelled", "status_json",
    "labels", "stop", "dependent_long_steps", "size_error", "close_signal", "outcome_token", "accepts_unstored",
    "seen_count",
}  # fmt: skip


def key(**changes):
    fields = {"step": "a", "method": DO, "request": packed(DoRequest(name="a"))} | changes
    return step_key(ExecuteStepRequest(**fields), Batched((), None))


def test_each_field_of_the_request_is_in_the_key_or_is_read_each_time():
    assert {*IN_KEY, *READ_EACH_TIME} == set(ExecuteStepRequest.DESCRIPTOR.fields_by_name)


@pytest.mark.parametrize("field", IN_KEY)
def test_another_value_gives_another_key(field):
    assert key(**{field: IN_KEY[field]}) != key()


def test_key_has_the_fields_of_the_request_but_not_their_values():
    assert key(request=packed(DoRequest(name="b"))) == key()
    assert key(request=packed(DoRequest(name="a", amount=1))) != key()


def test_key_has_the_fields_of_a_compensation_but_not_their_values():
    def undoing(**fields):
        return key(options=Step(compensation=call(UNDO, UndoRequest(**fields))))

    assert undoing(name="a") == undoing(name="b")
    assert undoing(name="a") != undoing(effect_id="a")


def test_options_in_a_key_fit_the_lowest_payload_limit():
    with pytest.raises(ValueError, match="payload_limit_bytes"):
        Settings(payload_limit_bytes=step_templates.KEY_LIMIT_BYTES - 1)


def test_large_step_has_no_key():
    assert key(options=Step(participant="p" * 3_000)) is None
    assert key(request=Any(type_url="t" * 3_000)) is None


def counting_validations(test):
    """Pass an async test a function that opens a saga, the participant, and the names of the validated steps."""

    async def main(monkeypatch):
        validated = []
        check_step = AddedStepService.check_step

        def counted(*arguments, readable, **options):
            validated.append(readable)
            check_step(*arguments, readable=readable, **options)

        monkeypatch.setattr(AddedStepService, "check_step", counted)
        steps = NamedSteps()
        async with Rehearsal({"steps": [steps]}) as rehearsal:
            await test(lambda saga_id: RawClient(rehearsal.channel, saga_id).open(), steps, validated, monkeypatch)

    return on_virtual_time(test, main, supplied_count=3)


async def execute_in(open_saga, saga_ids, step="a", **fields):
    for saga_id in saga_ids:
        client = await open_saga(saga_id)
        await client.execute(step, request=packed(DoRequest(name=saga_id)), **fields)


@counting_validations
async def test_repeated_step_has_its_own_values(open_saga, steps, validated, monkeypatch):
    await execute_in(open_saga, "wx")
    validated.clear()

    await execute_in(open_saga, "yz")

    assert validated == []
    assert steps.log == ["do w", "do x", "do y", "do z"]


@counting_validations
async def test_values_of_a_repeated_step_are_still_checked(open_saga, steps, validated, monkeypatch):
    read_only = Step(kind="STEP_KIND_READ_ONLY")
    await execute_in(open_saga, "xy", options=read_only)
    validated.clear()
    client = await open_saga("z")
    damaged = Any(type_url=packed(DoRequest()).type_url, value=b"\xff")

    await refused(client.execute("a", request=damaged, options=read_only))
    assert validated == []

    await refused(client.execute("a", request=packed(DoRequest(name="a" * 2_000_000)), options=read_only))
    await refused(client.execute("a", request=packed(DoResponse()), options=read_only))
    assert steps.log == ["do x", "do y"]


@counting_validations
async def test_repeated_step_has_its_own_compensation(open_saga, steps, validated, monkeypatch):
    for saga_id in "xyz":
        validated.clear()
        client = await open_saga(saga_id)
        await client.execute("a", options=Step(compensation=call(UNDO, UndoRequest(effect_id=saga_id, name="a"))))

    await client.abort()
    await client.finished()

    assert validated == []
    assert steps.log[-1] == "undo z"


@counting_validations
async def test_step_is_validated_again_when_the_participants_change(open_saga, steps, validated, monkeypatch):
    await execute_in(open_saga, "xy")
    validated.clear()
    type_sources = Registry.type_sources
    monkeypatch.setattr(Registry, "type_sources", lambda registry: type_sources(registry) * 2)

    await execute_in(open_saga, "z")

    assert validated == ["a"]


@counting_validations
async def test_cache_is_bounded(open_saga, steps, validated, monkeypatch):
    monkeypatch.setattr(step_templates, "CACHED_TEMPLATES", 2)
    for saga_id, step in zip("wxyz", "abca", strict=True):
        await execute_in(open_saga, saga_id, step)

    assert validated == ["a", "b", "c", "a"]
