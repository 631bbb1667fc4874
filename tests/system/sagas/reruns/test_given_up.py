"""`Saga.given_up` and its filter, for each cause of a rollback, in a saga itself and in its descendants."""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from typing import NamedTuple

import grpc
import pytest

from amends import Codes, OnUnknown, Rejected, Retry, Saga, Service, TryLater, current_step
from amends._steps.refusals import OutcomeUnknownError, with_code
from amends.testing import Rehearsal, run
from amends.v1 import saga_pb2
from amends.v1.operator_service_pb2 import TerminateSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

SECOND = timedelta(seconds=1)
TWICE = Retry(maximum_attempts=2)


@dataclass
class Order:
    behaviour: str = ""
    reason: str = "DECLINED"
    code: str = "FAILED_PRECONDITION"
    items: list[str] = field(default_factory=lambda: ["a"])


@dataclass
class Receipt:
    done: bool = False


shop = Service("given_up.Shop", barrier=False)


async def behave(order: Order) -> Receipt:
    rejection = with_code(Rejected("no", reason=order.reason), grpc.StatusCode[order.code])
    match order.behaviour:
        case "reject":
            raise rejection
        case "reject late":
            error = OutcomeUnknownError("after part of the work")
            error.rejection = rejection
            raise error
        case "crash":
            raise OutcomeUnknownError("503")
        case "hang":
            await asyncio.sleep(3_600)
        case "try later":
            raise TryLater("busy")
        case "abort":
            current_step().abort_saga("fraud")
    return Receipt()


@shop.step
async def charge(order: Order) -> Receipt:
    return await behave(order)


@shop.step
async def book(order: Order) -> Receipt:
    return await behave(order)


@shop.step
async def quote(order: Order) -> Receipt:
    return await behave(order)


@charge.compensate
async def refund(order: Order, receipt: Receipt | None) -> None:
    pass


@book.compensate
async def cancel(order: Order, receipt: Receipt | None) -> None:
    pass


@book.lookup
async def find(order: Order) -> Receipt | None:
    return None


def charging(**options):
    return lambda saga: saga.step("pay", charge(saga.input), **options)


def booking(saga):
    saga.step("pay", book(saga.input), retry=TWICE, settle_delay=SECOND)


def quoting(saga):
    saga.read_only("pay", quote(saga.input), retry=TWICE)


def polling(saga):
    saga.poll("pay", quote(saga.input), until=lambda receipt: receipt.done, timeout=10 * SECOND)


def fanning_out(saga):
    saga.for_each("pay", saga.input.items, lambda _: charge(saga.input), retry=TWICE)


def waiting(saga):
    saga.wait_for("pay", Receipt, timeout=10 * SECOND)


def locking(saga):
    saga.lock("account")
    saga.sleep("pay", 50 * SECOND)


async def abort(rehearsal, saga_id):
    await rehearsal.client.abort(saga_id, "cancelled")


async def terminate(rehearsal, saga_id):
    await OperatorServiceStub(rehearsal.channel).TerminateSaga(TerminateSagaRequest(saga_id=saga_id, reason="stop"))


def resolve(resolution):
    async def act(rehearsal, saga_id):
        (letter,) = (await rehearsal.client.get(saga_id)).dead_letters
        await rehearsal.resolve(letter.dead_letter_id, resolution)

    return act


class Case(NamedTuple):
    given_up: bool
    reason: str
    steps: object
    order: Order = Order()
    lock_timeout: timedelta | None = None
    operator: object = None


PARKING = charging(retry=TWICE, on_unknown=OnUnknown.PARK)
HAPPENED = resolve(saga_pb2.RESOLUTION_HAPPENED)
DID_NOT_HAPPEN = resolve(saga_pb2.RESOLUTION_DID_NOT_HAPPEN)
UNDONE_BY_HAND = resolve(saga_pb2.RESOLUTION_UNDONE_BY_HAND)
ADDED = Codes(added_rejected=[grpc.StatusCode.ABORTED])
REMOVED = Codes(removed_rejected=[grpc.StatusCode.FAILED_PRECONDITION])
CASES = {
    "saga timeout": Case(True, "TIMED_OUT", charging(), Order("try later")),
    "spent budget": Case(True, "OUTCOME_UNKNOWN", charging(retry=Retry(total_timeout=5 * SECOND)), Order("crash")),
    "no answer": Case(True, "OUTCOME_UNKNOWN", charging(retry=TWICE), Order("hang")),
    "at most once": Case(True, "OUTCOME_UNKNOWN", charging(at_most_once=True), Order("crash")),
    # The compensation needs the expired key too, so it is parked.
    "expired key": Case(
        True, "OUTCOME_UNKNOWN", charging(idempotency_window=10 * SECOND), Order("crash"), operator=HAPPENED
    ),
    "expired key, never run": Case(True, "", charging(idempotency_window=20 * SECOND), Order("try later")),
    "failing read": Case(True, "UNKNOWN", quoting, Order("crash")),
    "failing item": Case(True, "OUTCOME_UNKNOWN", fanning_out, Order("crash")),
    "lookup after no answer": Case(True, "NOT_FOUND", booking, Order("hang")),
    "poll timeout": Case(True, "POLL_TIMED_OUT", polling),
    "code that is no rejection": Case(
        True, "OUTCOME_UNKNOWN", charging(codes=REMOVED, retry=TWICE, on_unknown=OnUnknown.COMPENSATE), Order("reject")
    ),
    "lock timeout": Case(True, "LOCK_TIMED_OUT", locking, lock_timeout=SECOND),
    "did not happen": Case(True, "RESOLVED_DID_NOT_HAPPEN", PARKING, Order("crash"), operator=DID_NOT_HAPPEN),
    "undone by hand": Case(True, "RESOLVED_UNDONE_BY_HAND", PARKING, Order("crash"), operator=UNDONE_BY_HAND),
    "zero lock timeout": Case(False, "LOCK_TIMED_OUT", locking, lock_timeout=timedelta(0)),
    "rejection": Case(False, "DECLINED", charging(), Order("reject")),
    "rejection by not found": Case(False, "NOT_FOUND", booking, Order("reject", "NOT_FOUND", "NOT_FOUND")),
    "rejection by an added code": Case(False, "ABORTED", charging(codes=ADDED), Order("reject", "ABORTED", "ABORTED")),
    "rejection after part of the work": Case(False, "DECLINED", charging(), Order("reject late")),
    **{
        f"rejection that says {reason}": Case(False, reason, charging(), Order("reject", reason))
        for reason in ("TIMED_OUT", "ABORTED", "OUTCOME_UNKNOWN", "LOCK_TIMED_OUT")
    },
    "abort by a step": Case(False, "ABORTED_BY_STEP", charging(), Order("abort")),
    "signal timeout": Case(False, "SIGNAL_TIMED_OUT", waiting),
    "abort": Case(False, "ABORTED", charging(), Order("try later"), operator=abort),
    "terminate": Case(False, "TERMINATED", charging(), Order("try later"), operator=terminate),
}


def family(case, depth):
    """Return the saga that fails, then each of its ancestors."""
    sagas = [Saga("failing", input=Order, timeout=60 * SECOND, lock_timeout=case.lock_timeout)]
    case.steps(sagas[0])
    for level in range(depth):
        parent = Saga(f"parent_{level}", input=Order)
        parent.pivot("go", sagas[-1](parent.input))
        sagas.append(parent)
    return sagas


async def listed(client, **filters):
    return {saga.saga_id async for saga in client.list(**filters)}


@pytest.mark.sampled(10)
@pytest.mark.parametrize("depth", [pytest.param(0, marks=pytest.mark.exhaustive), 2])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_cause_decides_for_the_saga_and_its_ancestors(case, depth):
    sagas = family(case, depth)
    saga_ids = ["order" + "~go" * level for level in range(depth + 1)]

    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            client = rehearsal.client
            if case.lock_timeout is not None:
                await client.start(sagas[0], case.order, saga_id="holder")
            await client.start(sagas[-1], case.order, saga_id="order")
            if case.operator:
                await asyncio.sleep(20)
                await case.operator(rehearsal, saga_ids[-1])
            await rehearsal.settled("order")

            in_list = {saga.saga_id: saga async for saga in client.list()}
            for saga_id in saga_ids:
                saga = await client.get(saga_id)
                assert saga.state == saga_pb2.Saga.STATE_COMPENSATED
                assert case.reason in ("", saga.failure.reason)
                assert saga.given_up == in_list[saga_id].given_up == case.given_up
            assert await listed(client, given_up=True) == ({"order"} if case.given_up else set())
            for saga_id, declared in zip(saga_ids, reversed(sagas), strict=True):
                found = await listed(client, given_up=True, definition=declared.name)
                assert found == ({saga_id} if case.given_up else set())
            assert await listed(client, failure_reason=saga.failure.reason) == set(saga_ids)
            assert await listed(client, failure_step="go") == set(saga_ids[:-1])
            assert await listed(client, failure_step="pay" if saga.failure.step else "-") == {saga_ids[-1]}

    run(main)


def test_child_that_its_parent_aborts_on_a_timeout_is_not_given_up():
    (child,) = family(CASES["saga timeout"], 0)
    parent = Saga("parent", input=Order, timeout=10 * SECOND)
    parent.step("go", child(parent.input), compensation=quote(parent.input))

    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            await rehearsal.run(parent, Order("try later"), saga_id="order")
            assert await listed(rehearsal.client, states=["compensated"]) == {"order", "order~go"}
            assert await listed(rehearsal.client, given_up=True) == {"order"}

    run(main)
