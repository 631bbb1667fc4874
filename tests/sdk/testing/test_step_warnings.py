"""A mistake in a step's declaration gets one warning, in a saga function as in a declared saga."""

from datetime import timedelta

import pytest
from google.protobuf.empty_pb2 import Empty

from acme.v1.charges_pb2 import Charge, RefundChargeResponse
from acme.v1.charges_pb2_grpc import ChargeServiceServicer
from acme.v1.price_pb2 import Price
from amends import Committed, Guarantee, RunningSaga, Saga, Service, embedded_sync
from amends.cli.commands.check import checked_definition
from amends.testing import Rehearsal, run
from tests.support.scenarios.acme import CreateCharge, RefundCharge

pytestmark = pytest.mark.virtual_time

TIMEOUT = timedelta(days=2)
PRICE = Price(amount=5)


class Charges(ChargeServiceServicer):
    async def CreateCharge(self, request, context):
        return Charge()

    async def GetCharge(self, request, context):
        return Charge()

    async def RefundCharge(self, request, context):
        return RefundChargeResponse()


def function_of(body):
    service = Service("warned.Sagas", barrier=False)

    @service.saga(timeout=TIMEOUT)
    async def function(saga: RunningSaga) -> None:
        await body(saga)

    return service, function


def rehearsed_warnings(body):
    service, function = function_of(body)

    async def main():
        async with Rehearsal({"app": [service, Charges()]}) as rehearsal:
            assert isinstance(await rehearsal.run(function()), Committed)
        return rehearsal.warnings

    return run(main)


def charge(undo, **options):
    return CreateCharge(request_id="r", account="a", price=PRICE), {
        "compensation": undo,
        "guarantee": Guarantee.KEY,
        **options,
    }


STEPS = {
    "needs its response": lambda: charge(lambda response: RefundCharge(request_id=response.charge_id)),
    "until the saga's timeout": lambda: charge(RefundCharge, by_key=True, idempotency_window=timedelta(days=1)),
}


@pytest.mark.parametrize("expected", STEPS)
def test_function_gets_the_warning_of_a_declared_saga(expected):
    async def body(saga):
        action, options = STEPS[expected]()
        await saga.call(action, **options)

    action, options = STEPS[expected]()
    declared = Saga("declared", input=Empty, timeout=TIMEOUT)
    declared.step("charge", action, **options)

    (checked,) = checked_definition(declared.definition(), "test").warnings
    (rehearsed,) = rehearsed_warnings(body)

    assert expected in checked.description
    assert expected in rehearsed


@pytest.mark.provokes("short-idempotency-window")
@pytest.mark.parametrize(
    ("name", "is_accepted"),
    [("pay", True), ("function", True), ("function.pay", True), ("create_charge", True), ("ship", False)],
)
def test_warning_of_a_function_is_accepted_at_its_step_method_or_saga(accept_warnings, name, is_accepted):
    async def body(saga):
        action, options = STEPS["until the saga's timeout"]()
        await saga.call("pay", CreateCharge(request_id="first"), read_only=True)
        await saga.call("pay", action, **options)  # This step is pay_2.

    accept_warnings(f"short-idempotency-window:{name}")

    assert [warning.subject for warning in rehearsed_warnings(body)] == ([] if is_accepted else ["function.pay.action"])


@pytest.mark.parametrize(("name", "count"), [("pay", 0), ("CreateCharge", 0), ("GetCharge", 1)])
def test_warning_of_a_declared_saga_is_accepted_at_its_step_or_method(accept_warnings, name, count):
    saga = Saga("declared", input=Empty)
    saga.pivot("pay", CreateCharge(), guarantee=Guarantee.KEY)
    accept_warnings(f"pivot-without-lookup:{name}")

    checked = checked_definition(saga.definition(), "test").without_accepted(())

    assert len(checked.warnings) == count


@pytest.mark.provokes("pivot-without-lookup")
@pytest.mark.slow
def test_coordinator_logs_a_warning_once(tmp_path, caplog):
    timeouts_s = iter(range(10, 20))  # Each timeout makes the coordinator resolve the step again.
    service, function = function_of(
        lambda saga: saga.pivot(CreateCharge(), timeout=timedelta(seconds=next(timeouts_s)))
    )

    with embedded_sync(f"sqlite:///{tmp_path}/sagas.db", services=[service, Charges()], name="app") as client:
        client.run(function())
        client.run(function())

    assert caplog.text.count("CreateCharge has neither a barrier nor a lookup") == 1
    assert "subject='function.create_charge'" in caplog.text


@pytest.mark.slow
@pytest.mark.provokes("pivot-without-lookup")
@pytest.mark.usefixtures("accept_warnings")
def test_coordinator_accepts_the_warnings_in_its_settings(tmp_path, caplog):
    service, function = function_of(lambda saga: saga.pivot(CreateCharge()))
    settings = {"accept_warnings": "undeclared-guarantee, pivot-without-lookup:function"}

    with embedded_sync(f"sqlite:///{tmp_path}/sagas.db", services=[service, Charges()], settings=settings) as client:
        client.run(function())

    assert "check the declaration" not in caplog.text
