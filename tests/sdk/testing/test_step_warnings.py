"""A mistake in a step's declaration gets one warning, in a saga function as in a declared saga."""

from datetime import timedelta

import pytest
from google.longrunning.operations_pb2 import Operation
from google.protobuf.empty_pb2 import Empty

from acme.v1.charges_pb2 import Charge, RefundChargeResponse
from acme.v1.charges_pb2_grpc import ChargeServiceServicer
from acme.v1.price_pb2 import Price
from amends import Committed, Guarantee, RunningSaga, Saga, Service, embedded_sync
from amends.cli.commands.check import checked_definition
from amends.testing import Rehearsal, run
from tests.support.scenarios.acme import CreateCharge, GetCharge, RefundCharge

pytestmark = pytest.mark.virtual_time

TIMEOUT = timedelta(days=2)
PRICE = Price(amount=5)
disks = Service("warned.Disks", barrier=False)


class Charges(ChargeServiceServicer):
    async def CreateCharge(self, request, context):
        return Charge()

    async def GetCharge(self, request, context):
        return Charge()

    async def RefundCharge(self, request, context):
        return RefundChargeResponse()


@disks.step
async def start_operation(name: str) -> Operation:
    return Operation(name=name)


def function_of(body):
    service = Service("warned.Sagas", barrier=False)

    @service.saga(timeout=TIMEOUT)
    async def function(saga: RunningSaga) -> None:
        await body(saga)

    return service, function


def rehearsed_warnings(body):
    service, function = function_of(body)

    async def main():
        async with Rehearsal({"app": [service, disks, Charges()]}) as rehearsal:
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
    # The response has a price too, so `by_key` keeps this step from needing the response.
    "leaves out price": lambda: charge(CreateCharge(request_id="u", account="a"), by_key=True),
    "leaves out request_id": lambda: charge(CreateCharge(account="b", price=PRICE)),
    "needs its response": lambda: charge(lambda response: RefundCharge(request_id=response.charge_id)),
    "until the saga's timeout": lambda: charge(RefundCharge, by_key=True, idempotency_window=timedelta(days=1)),
    "a saga that polls it": lambda: charge(start_operation("delete")),
    "counts as success": lambda: (
        start_operation("create"),
        {"compensation": RefundCharge(request_id="r"), "guarantee": Guarantee.KEY},
    ),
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


def test_function_that_only_reads_an_operation_gets_no_warning():
    async def body(saga):
        await saga.call(start_operation("poll"), read_only=True)

    assert rehearsed_warnings(body) == []


def test_function_that_starts_an_operation_without_a_compensation_gets_a_warning():
    async def body(saga):
        await saga.call(start_operation("delete"), compensation=False)

    (warning,) = rehearsed_warnings(body)
    assert warning.code == "unfinished-operation"


def test_intended_inheritance_gets_no_warning():
    async def body(saga):
        action = CreateCharge(request_id="r", account="a")
        await saga.call(action, compensation=RefundCharge)  # The request id identifies the work.
        await saga.call(action, compensation=CreateCharge(request_id="u", price=PRICE))  # It repeats no field.
        await saga.call(action, compensation=CreateCharge(request_id="", account="a", price=PRICE))
        await saga.pivot(action, lookup=GetCharge)

    assert rehearsed_warnings(body) == []


def inheritance_warnings(action, compensation):
    saga = Saga("declared", input=Price)
    step = saga.step("charge", action(saga))
    step.compensated_by(compensation(saga, step))
    warnings = checked_definition(saga.definition(), "test").warnings
    return [warning.description for warning in warnings if "inherits" in warning.description]


def test_compensation_that_sets_its_own_key_may_inherit_the_rest():
    assert not inheritance_warnings(
        lambda saga: CreateCharge(account="a", request_id=saga.key),
        lambda saga, _: CreateCharge(request_id=saga.key),
    )


def test_compensation_that_reads_the_response_may_inherit_the_rest():
    assert not inheritance_warnings(
        lambda _: CreateCharge(account="a"),
        lambda _, step: CreateCharge(request_id=step.response.charge_id),
    )


@pytest.mark.provokes("inherited-field")
def test_compensation_that_copies_one_request_field_is_told_of_the_others():
    (warning,) = inheritance_warnings(
        lambda saga: CreateCharge(account="a", price=saga.input),
        lambda _, step: CreateCharge(price=step.request.price),
    )

    assert "leaves out account" in warning


@pytest.mark.provokes("inherited-request-id")
def test_field_that_only_a_later_call_sets_is_found():
    async def body(saga):
        for request_id in ("", "r"):
            undo = CreateCharge(account="a", price=PRICE)
            await saga.call(CreateCharge(request_id=request_id, account="a"), compensation=undo)

    (warning,) = rehearsed_warnings(body)
    assert "leaves out request_id" in warning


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
