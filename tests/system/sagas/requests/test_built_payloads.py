"""`built_by` with real processes: the CLI, grpcurl, a JSON definition and a service that never imports the saga."""

import json
import shutil

import pytest

from tests.support.docs.pages import CHECKOUT
from tests.support.docs.terminal import Terminal

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

GRPCURL = shutil.which("grpcurl") or shutil.which(CHECKOUT / ".tools/bin/grpcurl")
SERVICE = """
import asyncio, os
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Annotated
from uuid import UUID, uuid4
from pydantic import AfterValidator, BaseModel, Field
from amends import ParticipantServer, Service

books = SimpleNamespace(day=int(os.environ.get("DAY", "1")))

class Order(BaseModel):
    amount: Annotated[int, Field(gt=0), AfterValidator(partial(min, 100))]
    day: int = Field(default_factory=lambda: books.day)
    id: UUID = Field(default_factory=uuid4)

@dataclass
class Approval:
    by: str

    def __post_init__(self):
        self.by = self.by.lower()

@dataclass
class Payment:
    amount: int
    day: int
    by: str

payments = Service("shop.Payments", barrier=False)

@payments.step
def pay(request: Payment) -> None:
    print("paid", request.amount, request.day, request.by)

if "UNDECLARED" not in os.environ:
    payments.builds(Order, Approval)

if __name__ == "__main__":
    server = ParticipantServer("payments", coordinator="localhost:7070")
    server.add(payments)
    asyncio.run(server.serve())
"""
SAGA = """
from amends import Saga
from service import Approval, Order, Payment, pay, payments

order = Saga("order", input=Order, built_by=payments)
approval = order.wait_for("approval", Approval)
order.pivot("pay", pay(Payment(order.input.amount, order.input.day, approval.response.by)))
"""
EMBEDDED = """
import asyncio
import amends
from amends._payloads import message_class
from saga import Approval, order, payments

async def main():
    async with amends.embedded("sqlite:///sagas.db", services=[payments]) as client:
        message = order.input_type(amount=5000)
        handle = await client.start(order, message, saga_id="e")
        await client.signal("e", "approval", message_class(Approval)(by="ANN"))
        await handle.result()

asyncio.run(main())
"""
APPROVE = """amends saga signal {} approval --payload '{{"by": "ANN"}}'"""


@pytest.fixture
def terminal(tmp_path):
    with Terminal(tmp_path) as opened:
        opened.write("service.py", SERVICE)
        opened.write("saga.py", SAGA)
        yield opened


def test_cli_grpcurl_and_a_json_definition(terminal, tmp_path):
    terminal.serve("amends dev")
    service = terminal.serve("DAY=2 python service.py")
    assert "shop.Payments builds an input or signal" in terminal.run("amends check saga.py")
    terminal.run("amends definition apply saga.py")
    assert "greater than 0" in terminal.run("""amends saga start order --id a --input '{"amount": 0}'""", status=1)
    terminal.run("""amends saga start order --id a --input '{"amount": 5000}'""")
    terminal.run(APPROVE.format("a"))
    service.wait_for("paid 100 2 ann")

    definition = json.loads(terminal.run("amends definition get order --json"))
    written = {"name": "written", "built_by": "shop.Payments", "input_type": "service.Order"}
    terminal.write("written.json", json.dumps(written | {"steps": definition["steps"]}))
    terminal.run("amends export service.py --out protos")
    protos = " ".join(f"--proto {each}" for each in sorted(tmp_path.glob("protos/**/*.proto")))
    terminal.run(f"amends definition apply written.json -I {tmp_path}/protos {protos}")
    if GRPCURL:
        start = {"saga_id": "b", "definition_name": "written", "input": {"@type": "/service.Order", "amount": 7}}
        terminal.run(f"{GRPCURL} -plaintext -d '{json.dumps(start)}' localhost:7070 amends.v1.SagaService/StartSaga")
    else:
        terminal.run("""amends saga start written --id b --input '{"amount": 7}'""")
    terminal.run(APPROVE.format("b"))
    service.wait_for("paid 7 2 ann")


@pytest.mark.exhaustive
def test_code_without_the_builder_is_reported_and_loses_no_signal(terminal):
    terminal.serve("amends dev")
    service = terminal.serve("python service.py")
    terminal.run("amends definition apply saga.py")
    terminal.run("""amends saga start order --id a --input '{"amount": 5000}'""")
    terminal.run("amends check service.py --against localhost:7070")
    found = terminal.run("UNDECLARED=1 amends check service.py --against localhost:7070", status=1)
    assert "lacks the method shop.Payments/BuildPayloadApproval" in " ".join(found.split())

    service.stop()
    terminal.run("""amends saga start order --id a --input '{"amount": 5000}'""")
    service = terminal.serve("UNDECLARED=1 python service.py")
    refusal = " ".join(terminal.run("""amends saga start order --input '{"amount": 1}'""", status=1).split())

    assert "Nothing was stored. Send it again when the service is back" in refusal
    assert "must call builds(Approval)" in " ".join(terminal.run(APPROVE.format("a"), status=1).split())

    service.stop()
    service = terminal.serve("DAY=2 python service.py")
    terminal.run(APPROVE.format("a"))
    service.wait_for("paid 100 1 ann")


def test_embedded(terminal):
    terminal.write("app.py", EMBEDDED)
    assert "paid 100 1 ann" in terminal.run("UNDECLARED=1 python app.py")


@pytest.mark.exhaustive
def test_service_that_has_the_classes_builds_without_built_by(terminal):
    terminal.write("saga.py", SAGA.replace(", built_by=payments", ""))
    terminal.write("service.py", SERVICE)
    signal = """message_class(Approval)(by="ANN")"""
    terminal.write("app.py", EMBEDDED.replace(signal, """Approval("ANN")"""))
    assert "paid 100 1 ann" in terminal.run("python app.py")
    terminal.serve("amends dev")
    service = terminal.serve("python service.py")
    terminal.run("amends definition apply saga.py")
    terminal.run("""amends saga start order --id a --input '{"amount": 5000, "day": 3}'""")
    terminal.run(APPROVE.format("a"))
    service.wait_for("paid 100 3 ann")
