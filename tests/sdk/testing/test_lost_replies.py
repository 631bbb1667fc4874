"""After a lost reply, a call is repeated only if its author has said that this is safe."""

import itertools
from datetime import timedelta

import pytest
from google.protobuf.empty_pb2 import Empty
from sqlalchemy.orm import Session, sessionmaker

from amends import (
    AmendsError,
    Committed,
    DefinitionError,
    Guarantee,
    Rejected,
    RunningSaga,
    Saga,
    Service,
    TryLater,
    current_step,
    method,
)
from amends.testing import Answer, NoFault, Outcome, Rehearsal, run
from amends.v1.saga_pb2 import Saga as StoredSaga
from stockroom.v1.stock_pb2 import ReleaseRequest, ReleaseResponse, ReserveRequest, ReserveResponse
from stockroom.v1.stock_pb2_grpc import StockServiceServicer
from tests.support.waiting import pause

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.invariant("S16")]

TIMEOUT = timedelta(minutes=10)
Reserve = method(StockServiceServicer.Reserve, ReserveRequest, ReserveResponse)
Release = method(StockServiceServicer.Release, ReleaseRequest, ReleaseResponse)
_numbers = itertools.count()


def new_service(**options):
    return Service(f"lost_replies.Shop{next(_numbers)}", **options)


class LosesFirstReply(NoFault):
    """The first attempt of one call of the step "a" does its work, and its reply is lost."""

    def __init__(self, direction):
        self._direction = direction

    async def call(self, site, send):
        answer = await send()
        is_lost = (site.step, site.direction, site.attempt) == ("a", self._direction, 1)
        return Answer(outcome=Outcome.UNKNOWN) if is_lost else answer


class Stock(StockServiceServicer):
    """A gRPC service whose proto declares no guarantee."""

    def __init__(self):
        self.calls = []

    async def Reserve(self, request, context):
        self.calls.append("reserve")
        return ReserveResponse()

    async def Release(self, request, context):
        self.calls.append("release")
        return ReleaseResponse()


def rehearse(saga, *services, lost="action"):
    """Return the stored saga once it has a dead letter, or has no work left."""

    def is_at_rest(stored):
        return stored.dead_letters or (stored.HasField("end_time") and not stored.HasField("due_time"))

    async def main():
        async with Rehearsal({"shop": list(services)}, fault=LosesFirstReply(lost)) as rehearsal:
            await rehearsal.client.start(saga, Empty(), saga_id="s")
            while not is_at_rest(stored := await rehearsal.client.get("s")):
                await pause()
            return stored

    return run(main)


def rehearse_function(body, *services, **options):
    sagas = new_service()

    @sagas.saga(timeout=TIMEOUT)
    async def flow(saga: RunningSaga, _: Empty) -> None:
        await body(saga)

    return rehearse(flow, sagas, *services, **options)


def rehearse_step(form, kind, call, service, **options):
    """Run one call as the step "a" of a declared saga or of a saga function."""
    if form == "function":
        options |= {"read_only": True} if kind == "read_only" else {}
        verb = "call" if kind in ("step", "read_only") else kind
        return rehearse_function(lambda saga: getattr(saga, verb)("a", call, **options), service)

    saga = Saga("declared", input=Empty)
    getattr(saga, kind)("a", call, **options)
    return rehearse(saga, service)


def explanation(stored):
    return " ".join([stored.failure.message, *(letter.last_error for letter in stored.dead_letters)])


forms = pytest.mark.parametrize("form", ["declared", "function"])
effects = pytest.mark.parametrize(
    ("kind", "options"), [("pivot", {}), ("retriable", {}), ("step", {"compensation": False})]
)


@forms
@effects
def test_undeclared_method_is_sent_once_and_the_failure_says_what_to_declare(form, kind, options):
    stock = Stock()

    stored = rehearse_step(form, kind, Reserve(sku="tea"), stock, **options)

    assert stock.calls == ["reserve"]
    assert "Reserve may have run and is not declared safe to repeat" in explanation(stored)
    assert "guarantee=Guarantee.KEY" in explanation(stored)


@forms
@effects
def test_method_with_a_declared_key_is_repeated(form, kind, options):
    stock = Stock()

    stored = rehearse_step(form, kind, Reserve(sku="tea"), stock, guarantee=Guarantee.KEY, **options)

    assert stock.calls == ["reserve", "reserve"]
    assert stored.state == StoredSaga.STATE_COMMITTED


@forms
def test_undeclared_action_is_compensated(form):
    stock = Stock()

    stored = rehearse_step(form, "step", Reserve(sku="tea"), stock, compensation=Release())

    assert stock.calls == ["reserve", "release"]
    assert stored.state == StoredSaga.STATE_COMPENSATED


@forms
@pytest.mark.parametrize("guarantee", [None, Guarantee.NONE])
def test_read_is_repeated_whatever_its_guarantee(form, guarantee):
    stored = rehearse_step(form, "read_only", Reserve(sku="tea"), Stock(), guarantee=guarantee)

    assert stored.state == StoredSaga.STATE_COMMITTED


def test_undeclared_compensation_and_its_dead_letter():
    stock = Stock()

    async def body(saga):
        await saga.call("a", Reserve(sku="tea"), compensation=Release())
        raise Rejected("sold out")

    stored = rehearse_function(body, stock, lost="compensation")

    assert stock.calls == ["reserve", "release"]
    assert "a forced retry may apply the effect twice" in explanation(stored)


def test_undeclared_on_compensated_step_is_parked():
    stock = Stock()

    async def body(saga):
        await saga.on_compensated("a", Reserve(sku="tea"))
        raise Rejected("sold out")

    stored = rehearse_function(body, stock)

    assert stock.calls == ["reserve"]
    assert [letter.step for letter in stored.dead_letters] == ["a"]


def test_undeclared_step_of_a_client_driven_saga_is_sent_once():
    stock = Stock()

    async def main():
        rehearsal = Rehearsal({"shop": [stock]}, fault=LosesFirstReply("action"))
        async with rehearsal, rehearsal.client.open("order") as saga:
            await saga.call("a", Reserve(sku="tea"), compensation=Release())

    with pytest.raises(AmendsError, match="not declared safe to repeat"):
        run(main)

    assert stock.calls.count("reserve") == 1


@forms
@effects
@pytest.mark.parametrize(
    ("of_service", "of_step", "call_count"),
    [
        ({"barrier": False}, {}, 2),
        ({"guarantee": Guarantee.KEY}, {}, 2),
        ({"guarantee": Guarantee.NONE}, {"guarantee": Guarantee.KEY}, 2),
        ({"barrier": False, "guarantee": Guarantee.NONE}, {}, 1),
        ({"barrier": False}, {"guarantee": Guarantee.NONE}, 1),
    ],
)
def test_python_step_is_repeated_as_it_declares(form, kind, options, of_service, of_step, call_count):
    charges = []
    shop = new_service(**of_service)

    @shop.step(**of_step)
    async def pay(cents: int) -> None:
        charges.append(cents)

    stored = rehearse_step(form, kind, pay(80), shop, **options)

    assert charges == [80] * call_count
    assert (stored.state == StoredSaga.STATE_COMMITTED) == (call_count == 2)


@forms
@pytest.mark.parametrize("of_service", [{}, {"guarantee": Guarantee.NONE}])
def test_python_step_that_only_reads_is_repeated(form, of_service):
    shop = new_service(**of_service)

    @shop.step(read_only=True)
    async def quote() -> int:
        return 80

    assert rehearse_step(form, "step", quote(), shop).state == StoredSaga.STATE_COMMITTED


def test_call_that_did_nothing_is_retried_and_so_is_the_run_of_its_function():
    shop = new_service(guarantee=Guarantee.NONE)

    @shop.step
    async def pay() -> None:
        if current_step().attempt == 1:
            raise TryLater("the provider is down")

    @shop.saga(timeout=TIMEOUT)
    async def order(saga: RunningSaga) -> None:
        await saga.pivot(pay())

    class LosesFirstLaunch(NoFault):
        async def call(self, site, send):
            is_lost = site.step != "pay" and site.attempt == 1
            return Answer(outcome=Outcome.UNKNOWN) if is_lost else await send()

    async def main():
        async with Rehearsal({"shop": [shop]}, fault=LosesFirstLaunch()) as rehearsal:
            return await rehearsal.run(order())

    end = run(main)

    assert isinstance(end, Committed)
    assert not end.unproven


@pytest.mark.parametrize("of_service", [{}, {"barrier": sessionmaker()}, {"barrier_attribute": "sessions"}])
@pytest.mark.parametrize("of_step", [{}, {"compensation": False}])
def test_python_step_with_an_effect_needs_a_guarantee(of_service, of_step):
    async def pay(cents: int) -> None: ...

    with pytest.raises(DefinitionError, match=r"step pay needs guarantee=.*Guarantee\.KEY.*Guarantee\.NONE") as raised:
        new_service(**of_service).step(pay, **of_step)

    assert ("barrier=False on the service promises" in str(raised.value)) is (not of_service)


def test_transaction_takes_no_guarantee():
    def pay(session: Session) -> None: ...

    with pytest.raises(DefinitionError, match="takes no guarantee="):
        new_service(barrier=sessionmaker()).transaction(pay, guarantee=Guarantee.NONE)
