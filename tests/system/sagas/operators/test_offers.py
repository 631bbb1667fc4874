"""Parks each kind of call in each kind of saga, and sends every command to a copy of it, singly and in bulk.

The coordinator must accept exactly what the console's forms offer. The test has no table of the expected answers.
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

import httpx
import pytest
from google.protobuf.message import Message

import amends
from amends import Guarantee, Rejected, Retry, RunningSaga, Saga, Service, TryLater
from amends._steps.refusals import OutcomeUnknownError
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.cli.operator.bulk import BulkRun
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.payloads import pack_response
from amends.errors import AmendsError, CoordinatorError, PastPointOfNoReturnError
from amends.v1 import operator_service_pb2 as pb
from amends.v1.saga_pb2 import DeadLetter
from amends.v1.saga_service_pb2 import AbortSagaRequest
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.slow]

ONCE = Retry(maximum_attempts=1, maximum_refusal_count=1)
HOUR = timedelta(hours=1)
RESOLUTIONS = ("happened", "did-not-happen", "undone-by-hand")
SINGLE = ("retry", "forced retry", *RESOLUTIONS, "happened with a response")
BULK = ("retry", "forced retry", *RESOLUTIONS)


@dataclass
class Order:
    kind: str


shop = Service("offers.Shop", barrier=False)


@shop.step
async def lose(order: Order) -> None:
    raise OutcomeUnknownError("the reply was lost")


@shop.step
async def lose_value(order: Order) -> Order:
    raise OutcomeUnknownError("the reply was lost")


@shop.step
async def lose_findable(order: Order) -> Order:
    raise OutcomeUnknownError("the reply was lost")


@lose_findable.lookup
async def find() -> Order | None:
    return None  # Without a barrier, this does not prove that the call will never run.


@shop.step
async def hang(order: Order) -> None:
    await asyncio.Event().wait()


@hang.compensate
async def undo_hang(order: Order, response: None) -> None:
    pass


@shop.step
async def keep(order: Order) -> None:
    pass


@keep.compensate
async def refuse_undo(order: Order, response: None) -> None:
    raise Rejected("it has been shipped")


@shop.step
async def decline(order: Order) -> None:
    raise Rejected("declined")


@shop.step
async def pay(order: Order) -> None:
    pass


@shop.step
async def postpone(order: Order) -> None:
    raise TryLater("busy")


child = Saga("child", input=Order)
child.wait_for("reply", Order, timeout=HOUR)


class Step(NamedTuple):
    form: str
    method: Callable
    options: dict


def step(form, method, **options):
    return Step(form, method, options)


class Kind(NamedTuple):
    """The steps of a saga. A terminated saga is stopped in its last step."""

    steps: tuple[Step, ...]
    is_terminated: bool = False


KINDS = {
    "pivot": Kind((step("pivot", lose, retry=ONCE),)),
    "pivot_with_value": Kind((step("pivot", lose_value, retry=ONCE),)),
    "pivot_with_lookup": Kind((step("pivot", lose_findable, retry=ONCE),)),
    "pivot_at_most_once": Kind((step("pivot", lose, at_most_once=True),)),
    "pivot_without_key": Kind((step("pivot", lose, guarantee=Guarantee.NONE),)),
    "retriable": Kind((step("pivot", pay), step("retriable", decline, retry=ONCE))),
    "compensation": Kind((step("call", keep, compensation_retry=ONCE), step("pivot", decline))),
    "terminated_action": Kind((step("call", keep), step("call", hang)), is_terminated=True),
    "terminated_child": Kind((step("pivot", child),), is_terminated=True),
}


def declared(kind):
    saga = Saga(kind, input=Order, output=Order, timeout=2 * HOUR)
    for number, (form, method, options) in enumerate(KINDS[kind].steps):
        added = getattr(saga, "step" if form == "call" else form)(f"s{number}", method(saga.input), **options)
    saga.output(Order)(kind=added.response.kind if method in (lose_value, lose_findable) else kind)
    return saga


@shop.saga(timeout=2 * HOUR)
async def function(saga: RunningSaga, order: Order) -> None:
    for number, (form, method, options) in enumerate(KINDS[order.kind].steps):
        await getattr(saga, form)(f"s{number}", method(order), **options)


async def drive(saga, order):
    """A client passes its pivot and the later steps to the commit."""
    deferred = []
    for number, (form, method, options) in enumerate(KINDS[order.kind].steps):
        if form == "call":
            await saga.call(f"s{number}", method(order), **options)
        else:
            deferred.append(saga.defer(f"s{number}", method(order), **options))
    await saga.commit(pivot=deferred[0], then=deferred[1:])


@shop.saga(timeout=HOUR, retry=ONCE)
async def broken(saga: RunningSaga, order: Order) -> Order:
    raise KeyError(order.kind)


late = Saga("late", input=Order, timeout=timedelta(seconds=3))
late.pivot("pay", postpone(late.input))
stopped = Saga("stopped", input=Order, repair_timeout=HOUR)
stopped.read_only("quote", lose(stopped.input), retry=ONCE)


class Bench(NamedTuple):
    client: amends.SagaClient
    api: Connection
    web: httpx.AsyncClient


@pytest.fixture
async def bench(tmp_path):
    async with (
        amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop]) as client,
        serve_console(Config(coordinator=client.target, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=60, follow_redirects=True) as web,
    ):
        api = Connection(client.target)
        yield Bench(client, api, web)
        await api.close()


async def open_letters(bench, saga_id):
    """Wait for a saga's dead letters. A termination opens all of them at once."""
    request = pb.ListDeadLettersRequest(saga_id=saga_id)
    async with asyncio.timeout(60):
        while not (letters := (await bench.api.call(bench.api.operator.ListDeadLetters, request)).dead_letters):
            await pause()
    return sorted(letters, key=lambda letter: letter.step)


async def terminate_in_step(bench, saga_id, name):
    async with asyncio.timeout(60):
        while not any(call.step == name and call.attempt_count for call in (await bench.client.get(saga_id)).intents):
            await pause()
    await bench.api.call(bench.api.operator.TerminateSaga, pb.TerminateSagaRequest(saga_id=saga_id, reason="harm"))


async def park(bench, style, name, saga_id):
    """Return the dead letters of a new saga."""
    kind = KINDS[name]
    order = Order(name)
    is_open = asyncio.Event()

    async def open_and_drive():
        with suppress(AmendsError):
            async with bench.client.open(saga_id) as saga:
                is_open.set()
                await drive(saga, order)

    driver = None
    if style == "client-driven":
        driver = asyncio.create_task(open_and_drive())
        await is_open.wait()
    else:
        await bench.client.start(function if style == "function" else declared(name), order, saga_id=saga_id)

    if kind.is_terminated:
        await terminate_in_step(bench, saga_id, f"s{len(kind.steps) - 1}")
    letters = await open_letters(bench, saga_id)
    if driver:
        driver.cancel()
        await asyncio.wait([driver])
    return letters


def path_of(letter, verb, *, in_bulk):
    if in_bulk:
        return f"/dead-letters/{verb}?saga={letter.saga_id}&step={letter.step or '-'}"
    return f"/sagas/{letter.saga_id}/{verb}?letter={letter.dead_letter_id}"


async def offered_by_forms(bench, letter, *, in_bulk):
    retry_form = (await bench.web.get(path_of(letter, "retry", in_bulk=in_bulk))).raise_for_status().text
    resolve_form = (await bench.web.get(path_of(letter, "resolve", in_bulk=in_bulk))).raise_for_status().text

    offered = set(re.findall(r'name="resolution" value="([\w-]+)"', resolve_form))
    if "Close the dead letter" in resolve_form:  # One choice stands for all, because they all do the same.
        offered = set(RESOLUTIONS)
    if 'name="response"' in resolve_form:
        offered.add("happened with a response")
    if 'placeholder="Required if' in resolve_form:
        offered.remove("happened")

    if 'name="reason"' in retry_form:
        offered.add("forced retry")
        if not re.search(r'name="force" value="1" required', retry_form):
            offered.add("retry")
    return offered


def request_for(command) -> Message:
    if command.endswith("retry"):
        return pb.RetryDeadLetterRequest(reason="test", forced=command == "forced retry")
    name = command.split()[0].upper().replace("-", "_")
    return pb.ResolveDeadLetterRequest(reason="test", resolution=f"RESOLUTION_{name}")


async def is_accepted_singly(bench, letter: DeadLetter, command):
    api = bench.api
    request = request_for(command)
    request.dead_letter_id = letter.dead_letter_id
    if command == "happened with a response":
        has_value = letter.method.endswith(("LoseValue", "LoseFindable", "RunBroken"))
        saga = await api.get(letter.saga_id)
        try:
            request.response.CopyFrom(await pack_response(api, saga, letter, {"kind": "found"} if has_value else {}))
        except CommandError:
            return False

    rpc = api.operator.RetryDeadLetter if command.endswith("retry") else api.operator.ResolveDeadLetter
    try:
        await api.call(rpc, request, timeout_s=60)
    except CoordinatorError as error:
        if error.status_code.name not in ("FAILED_PRECONDITION", "INVALID_ARGUMENT"):
            raise
        return False
    return True


async def is_accepted_in_bulk(bench, letter, command):
    run = BulkRun(bench.api, request_for(command))
    await run.select(pb.ListDeadLettersRequest(saga_id=letter.saga_id, step=letter.step))
    assert run.progress.total == 1
    return (await run.apply()).applied == 1


async def check_abort(bench, saga_id):
    """An abort is offered if it changes the saga, and so never twice."""
    api = bench.api
    for _ in range(2):
        before = await api.get(saga_id)
        is_offered = 'name="reason"' in (await bench.web.get(f"/sagas/{saga_id}/abort")).raise_for_status().text

        with suppress(PastPointOfNoReturnError):
            await api.call(api.sagas.AbortSaga, AbortSagaRequest(saga_id=saga_id, reason="test", allow_pending=True))

        after = await api.get(saga_id)
        has_changed = (after.abort_requested, after.abort_pending) != (before.abort_requested, before.abort_pending)
        assert is_offered == has_changed


async def check_offers(bench, park_copy):
    shown = await park_copy("shown")
    trials = [
        (in_bulk, position, command)
        for in_bulk in (False, True)
        for position in range(len(shown))
        for command in (BULK if in_bulk else SINGLE)
    ]
    copies = await asyncio.gather(*(park_copy(f"copy-{number}") for number in range(len(trials))))

    offered = set()
    for in_bulk in (False, True):
        for position, letter in enumerate(shown):
            commands = await offered_by_forms(bench, letter, in_bulk=in_bulk)
            offered |= {(in_bulk, position, command) for command in commands}

    accepted = set()
    for (in_bulk, position, command), letters in zip(trials, copies, strict=True):
        if await (is_accepted_in_bulk if in_bulk else is_accepted_singly)(bench, letters[position], command):
            accepted.add((in_bulk, position, command))

    assert accepted
    assert offered == accepted

    await check_abort(bench, "shown")


@pytest.mark.sampled
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("style", ["declared", "function", "client-driven"])
async def test_exactly_the_offered_commands_settle_a_parked_call(bench, style, name):
    if (style, name) == ("client-driven", "terminated_child"):
        pytest.skip("a client-driven saga has no children")
    await check_offers(bench, lambda saga_id: park(bench, style, name, saga_id))


@pytest.mark.parametrize("saga", [broken, late, stopped], ids=["failed function", "timeout after the pivot", "stopped"])
async def test_exactly_the_offered_commands_settle_a_whole_saga(bench, saga):
    async def park_copy(saga_id):
        await bench.client.start(saga, Order(""), saga_id=saga_id)
        return await open_letters(bench, saga_id)

    await check_offers(bench, park_copy)
