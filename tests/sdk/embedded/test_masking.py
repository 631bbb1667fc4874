"""Without authentication too, a sensitive field is hidden until someone asks for it."""

import asyncio
from datetime import timedelta

import grpc
import httpx
import pytest
from pydantic import BaseModel, SecretStr
from typer.testing import CliRunner

import amends
from amends import RunningSaga, Saga, Service
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.errors import UnreadableAnswerError
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, RegisterSagaDefinitionRequest, WaitSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.sdk.embedded.shop import BOUND, Order

pytestmark = pytest.mark.security

CARD = "4111-1111"
RECEIPT = "receipt-4242"

shop = Service("masking.Shop", barrier=False)


class Payment(BaseModel):
    card: SecretStr


@shop.step
def pay(card: SecretStr) -> SecretStr:
    assert card.get_secret_value() == CARD
    return SecretStr(RECEIPT)


@shop.saga(timeout=timedelta(minutes=10))
async def order(saga: RunningSaga, card: SecretStr) -> SecretStr:
    return await saga.pivot(pay(card))


@pytest.fixture
async def client(url):
    async with amends.embedded(url, services=[shop], name="shop") as client:
        end = await client.run(order(SecretStr(CARD)), saga_id="order-1", wait_timeout=BOUND)
        assert end.output.get_secret_value() == RECEIPT
        yield client


async def cli(url, *arguments):
    result = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--coordinator", url])
    return result.output


@pytest.mark.usefixtures("client")
async def test_cli_prints_a_secret_only_with_reveal(url):
    for command in (("get", "order-1"), ("get", "order-1", "--follow", "--json"), ("list", "--json")):
        masked = await cli(url, "saga", *command)
        revealed = await cli(url, "--reveal", "saga", *command)

        assert "[REDACTED]" in masked
        assert CARD not in masked
        assert RECEIPT not in masked
        assert CARD in revealed


async def test_console_shows_a_secret_only_after_a_click(client):
    async with (
        serve_console(Config(coordinator=client.target, port=0)) as url,
        httpx.AsyncClient(trust_env=False) as browser,
    ):
        masked = (await browser.get(f"{url}/sagas/order-1")).text
        revealed = (await browser.get(f"{url}/sagas/order-1?reveal=1")).text

    assert "Reveal redacted fields" in masked
    assert CARD not in masked
    assert CARD in revealed


async def test_waiting_caller_gets_the_output_but_not_the_input(client):
    async with grpc.aio.insecure_channel(client.target) as channel:
        response = await SagaServiceStub(channel).WaitSaga(WaitSagaRequest(saga_id="order-1"))

    assert RECEIPT in str(response)
    assert CARD not in str(response)


async def test_masked_output_is_never_taken_for_the_result(client):
    handle = client.handle(order, "order-1")

    with pytest.raises(UnreadableAnswerError, match=r"masked: call wait\(\)"):
        handle.end(await handle.get())
    assert (await handle.wait(BOUND)).output.get_secret_value() == RECEIPT


async def test_masked_export_of_a_definition_cannot_be_applied(client, url, tmp_path):
    declared = Saga("declared", input=Order)
    declared.pivot("pay", pay(SecretStr(CARD)))
    await client.run(declared, Order(), wait_timeout=BOUND)
    file = tmp_path / "declared.json"

    file.write_text(await cli(url, "definition", "get", "declared", "--json"))
    assert CARD not in file.read_text()
    assert "export it with --reveal" in await cli(url, "definition", "apply", str(file))

    file.write_text(await cli(url, "--reveal", "definition", "get", "declared", "--json"))
    assert CARD in file.read_text()
    assert "--reveal" not in await cli(url, "definition", "apply", str(file))


async def test_masked_input_is_never_taken_for_the_real_one(client):
    declared = Saga("by_card", input=Payment)
    declared.pivot("pay", pay(declared.input.card))
    payment = Payment(card=CARD)
    handle = await client.start(declared, payment)

    for saga in [await handle.get(), *[listed async for listed in client.list(definition="by_card")]]:
        with pytest.raises(UnreadableAnswerError, match=r"masked: .*reveal=True"):
            handle.input(saga, Payment)

    async with amends.SagaClient(client.target, credentials=amends.Credentials(reveal=True)) as revealing:
        assert handle.input(await revealing.get(handle.saga_id), Payment) == payment


async def test_masked_export_cannot_be_registered_as_a_child(client):
    declared = Saga("declared", input=Order)
    declared.pivot("pay", pay(SecretStr(CARD)))
    await client.run(declared, Order(), wait_timeout=BOUND)

    async with grpc.aio.insecure_channel(client.target) as channel:
        sagas = SagaServiceStub(channel)
        child = (await sagas.GetSagaDefinition(GetSagaDefinitionRequest(name="declared"))).definition
        request = RegisterSagaDefinitionRequest()
        request.definition.name = "parent"
        request.definition.input_type = child.input_type
        request.definition.descriptors.CopyFrom(child.descriptors)
        step = request.definition.steps.add(name="child", kind="STEP_KIND_PIVOT")
        step.action.saga.CopyFrom(child)

        with pytest.raises(grpc.aio.AioRpcError, match="export it with --reveal"):
            await sagas.RegisterSagaDefinition(request)
