"""Rejections in responses, attempt limits and metadata (S4)."""

import pytest

from amends import Committed, InvalidRequestError, OnUnknown, Retry, SagaIdInUseError, StepRejected, is_set
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve
from tests.support.participant.bank import Script, calls, charge, payment, rehearse

TENANT = {"x-tenant": "acme"}
DETAILS = {"balance": "12", "note": "a\\nb"}


def pay(*attempts, **options):
    return rehearse(lambda client: client.run(payment(**options), Script(list(attempts)), metadata=TENANT))


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        (lambda r: r.declined, ("RESPONSE_REJECTED", "response.declined matches rejected_if", {})),
        (lambda r: is_set(r.error), ("QUOTA", "over the limit", {"limit": "5"})),
        (lambda r: is_set(r.error.message), ("RESPONSE_REJECTED", "over the limit", {})),
        (lambda r: is_set(r.secret), ("RESPONSE_REJECTED", "response.secret matches rejected_if", {})),
    ],
)
def test_matching_response_is_rejected_without_a_compensation(test, expected):
    failure = pay("decline", rejected_if=test).failure
    assert (failure.reason, failure.message, failure.metadata) == expected
    assert calls == [("charge", "acme")]


@pytest.mark.parametrize("then", ["crash", "decline", "reject"])
def test_unknown_outcome_is_compensated_when_attempts_run_out(then):
    retry = Retry(maximum_attempts=3)
    end = pay("crash", then, rejected_if=lambda r: r.declined, retry=retry, on_unknown=OnUnknown.COMPENSATE)
    assert end.reason == "OUTCOME_UNKNOWN"
    assert calls == [("charge", "acme")] * 3 + [("refund", "acme")]


def test_unsent_attempts_do_not_count():
    end = pay("busy", "busy", "crash", "ok", rejected_if=lambda r: r.declined, retry=Retry(maximum_attempts=2))
    assert isinstance(end, Committed)


def test_rejection_metadata_reaches_the_starter():
    assert pay("reject").failure.metadata == DETAILS


def test_client_driven_saga_sends_and_receives_metadata():
    async def program(client):
        async with client.open(metadata=TENANT) as saga:
            for name, expected in (("reject", DETAILS), ("reject", DETAILS), ("decline", {"limit": "5"})):
                with pytest.raises(StepRejected) as caught:
                    await saga.call(name, charge(Script([name])), rejected_if=lambda r: is_set(r.error))
                assert caught.value.metadata == expected

    rehearse(program)
    assert calls == [("charge", "acme")] * 2


def test_invalid_or_changed_metadata_is_refused():
    names = ("authorization", "x_api_key", "cookie", "amends-step", "baggage", "x-forwarded-for", "a-bin", "A", ":path")

    async def program(client):
        saga = payment()
        for metadata in (
            *({name: "1"} for name in names),
            *({"a": value} for value in ("é", "a\nb", " a", "a" * 2048, 1)),
        ):
            with pytest.raises(InvalidRequestError, match="metadata"):
                await client.start(saga, Script(["ok"]), metadata=metadata)
        for _ in range(2):
            await client.run(saga, Script(["ok"]), saga_id="s", metadata=TENANT)
        with pytest.raises(SagaIdInUseError):
            await client.start(saga, Script(["ok"]), saga_id="s", metadata={"x-tenant": "other"})

    rehearse(program)
    assert calls == [("charge", "acme")]


def test_options_are_explained_and_validated():
    definition = payment(rejected_if=lambda r: r.declined, retry=Retry(maximum_attempts=3)).definition()
    explained = explain(resolve(definition)).steps[0]
    assert explained.flow == ("rejected if response.declined is true; then the saga rolls back",)
    assert explained.when_unknown[0].endswith("or until attempt 3")

    step = definition.steps[0]
    step.action.rejected_if.response = step.compensation.rejected_if.response = "error"
    step.action.retry.maximum_attempts = -1
    with pytest.raises(InvalidDefinitionError) as caught:
        resolve(definition)

    assert {fault.path.removeprefix("steps[0].") for fault in caught.value.faults} == {
        "action.rejected_if",
        "compensation.rejected_if",
        "action.retry.maximum_attempts",
    }
