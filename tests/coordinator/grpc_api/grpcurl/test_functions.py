"""Reflection knows the types of a function, and of the steps and children that it adds."""

from functools import partial

import pytest

from tests.coordinator.grpc_api.grpcurl.clients import by_grpcurl
from tests.support.scenarios.billing import renew, worker, world
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.questions import box_office, sell

pytestmark = [pytest.mark.slow, pytest.mark.grpcurl, pytest.mark.timeout(120, func_only=True)]


@pytest.fixture
async def node(tmp_path):
    world.reset()
    async with in_process_coordinator(tmp_path) as coordinator, worker(coordinator.address):
        yield coordinator


def payload(type_name, **fields):
    return {"@type": f"type.googleapis.com/{type_name}", **fields}


async def test_grpcurl_starts_signals_reads_and_resolves_a_function(grpcurl, node):
    operator = OperatorClient(node, "s")
    call = partial(by_grpcurl, grpcurl, node.address)
    definition = renew.definition()
    bill = payload(definition.input_type, customer="ann", card="expired")
    card = payload(definition.steps[1].signal.message_type, number="good")

    await call("SagaService/StartSaga", saga_id="s", definition_name="renew", input=bill)
    await call("SagaService/SignalSaga", saga_id="s", step="card_updated", payload=card)
    await operator.wait_for_state("COMMITTED")
    saga = (await call("SagaService/GetSaga", saga_id="s"))["saga"]
    history = await call("SagaService/GetSagaHistory", saga_id="s")
    assert saga["input"] == history["input"] == bill
    assert saga["intents"][-1]["response"]["text"] == history["steps"][-1]["request"]["text"] == "paid with good"

    world.is_broken = True
    await call("SagaService/StartSaga", saga_id="t", definition_name="renew", input=bill)
    letter = await operator.open_letter("amends_run", saga_id="t")
    resolution = {"resolution": "RESOLUTION_HAPPENED", "response": saga["output"], "reason": "paid"}
    await call("OperatorService/ResolveDeadLetter", dead_letter_id=letter, **resolution)
    assert (await call("SagaService/WaitSaga", saga_id="t"))["saga"]["output"] == saga["output"]


async def test_grpcurl_asks_a_question(grpcurl, node):
    call = partial(by_grpcurl, grpcurl, node.address, saga_id="s")

    async def ask(guest):
        value = payload("amends.types.Str", value=guest)
        sent = await call("SagaService/SignalSaga", step="buy", payload=value, event_id=guest, question=True)
        return (await call("SagaService/WaitSaga", step=sent["replyStep"], event_id=guest))["step"]["response"]

    async with box_office(node.address):
        await node.client.start(sell(), saga_id="s")
        assert (await ask("ann"))["value"]["guest"] == "ann"
        assert (await ask("tout"))["reason"] == "BANNED"
