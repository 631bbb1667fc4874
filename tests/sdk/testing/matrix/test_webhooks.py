"""A `Webhook` in `signals=` delivers events through the user's handler."""

import asyncio
from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest

from amends import Committed, Compensated, DefinitionError, Saga, SignalNotExpectedError
from amends.testing import FaultMatrix, Scenario, Webhook, monotonic
from amends.testing._matrix.webhooks import LOST_EVENT
from amends.testing.runner import main
from amends.v1.saga_pb2 import Intent
from tests.sdk.testing.matrix.checkouts import (
    EARLY,
    Cart,
    Payment,
    Shop,
    assert_passes,
    checkout,
    drops_unknown,
    drops_unknown_blocking,
    is_lost,
    matrix_of,
    parent_of,
    passes_on,
    passes_on_blocking,
)

pytestmark = pytest.mark.virtual_time


def signal_cases(matrix):
    return [case for case in matrix.cases() if case.call == "signal"]


async def capture(cart: Cart) -> None:
    pass


@pytest.mark.slow
@pytest.mark.parametrize("deliver", [passes_on, passes_on_blocking])
@pytest.mark.parametrize("timeout_s", [90, 5], ids=["long-wait", "a-crash-outlasts-the-wait"])
def test_a_correct_handler_passes_every_signal_fault(deliver, timeout_s):
    matrix = matrix_of(Webhook(deliver, "pending", "paid"), checkout(timeout_s=timeout_s))
    assert_passes(matrix, signal_cases(matrix))


@pytest.mark.exhaustive
@pytest.mark.parametrize("deliver", [passes_on, passes_on_blocking])
@pytest.mark.parametrize(
    "options", [{}, {"timeout_s": 5}, {"timeout_s": None}, {"on_timeout": "continue"}, {"best_effort": True}], ids=str
)
@pytest.mark.parametrize("in_child", [False, True])
def test_a_correct_handler_passes_every_case(deliver, options, in_child):
    saga = parent_of(checkout(**options)) if in_child else checkout(**options)
    key = "checkout.payment" if in_child else "payment"
    matrix = matrix_of(Webhook(deliver, "pending", "paid"), saga, key=key)
    assert_passes(matrix, matrix.cases())


def test_a_repeat_delivers_all_events_again_in_order():
    shop = Shop()
    matrix = matrix_of(Webhook(passes_on, "pending", "paid"), world=lambda: shop)
    assert_passes(matrix, ["checkout/payment/signal/signal-repeated"])
    assert shop.deliveries == [("case", "pending"), ("case", "paid")] * 3


@pytest.mark.parametrize(
    ("deliver", "options"),
    [
        (drops_unknown, {}),
        (drops_unknown_blocking, {}),
        (drops_unknown, {"timeout_s": 5}),
        (drops_unknown, {"timeout_s": None}),
        (drops_unknown, {"on_timeout": "continue"}),
        (drops_unknown, {"best_effort": True}),
    ],
)
def test_a_dropped_early_event_fails_the_case(deliver, options):
    matrix = matrix_of(Webhook(deliver, "paid"), checkout(**options))
    assert is_lost(matrix.run(EARLY))


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [90, 5])
def test_a_wait_after_the_pivot_parks_and_fails_only_for_a_lost_event(timeout_s):
    saga = Saga("checkout", input=Cart, timeout=timedelta(minutes=4))
    saga.pivot("order", Shop().service.step(capture)(saga.input))
    saga.wait_for("payment", Payment, timeout=timedelta(seconds=timeout_s))

    def world():
        shop = Shop()
        shop.service.step(capture)
        return shop

    correct = matrix_of(Webhook(passes_on, "paid"), saga, world=world)
    assert_passes(correct, signal_cases(correct))
    assert is_lost(matrix_of(Webhook(drops_unknown, "paid"), saga, world=world).run(EARLY))


def test_a_status_that_until_ignores_fails_although_the_saga_commits():
    matrix = matrix_of(Webhook(passes_on, "pending", "succeeded"), checkout(on_timeout="continue"))
    assert is_lost(matrix.run("checkout/no-fault"))


@pytest.mark.parametrize("timeout_s", [90, None])
def test_the_handler_of_a_childs_wait_gets_the_childs_id(timeout_s):
    shop = Shop()
    saga = parent_of(checkout(timeout_s=timeout_s))
    assert_passes(
        matrix_of(Webhook(passes_on, "paid"), saga, key="checkout.payment", world=lambda: shop), ["basket/no-fault"]
    )
    assert shop.deliveries == [("case~buy", "paid")]

    dropping = matrix_of(Webhook(drops_unknown, "paid"), saga, key="checkout.payment")
    assert is_lost(dropping.run("basket/buy~payment/signal/signal-early"))


async def filters_out(client, world, saga_id, status):
    pass


def test_each_wait_has_its_own_webhook():
    signals = {"payment": Webhook(passes_on, "paid"), "deposit": Webhook(filters_out, "paid")}
    matrix = FaultMatrix(
        checkout("payment", "deposit"), input=Cart(), world=lambda: nullcontext(Shop()), signals=signals
    )
    (lost,) = [finding for finding in matrix.run("checkout/no-fault").findings if LOST_EVENT in finding]
    assert "the wait deposit of case timed out" in lost


@pytest.mark.parametrize(
    ("webhook", "is_wrong"),
    [
        pytest.param(Webhook(passes_on, "pending", may_time_out=True), False, id="only-progress"),
        pytest.param(Webhook(passes_on, "pending", "failed"), True, id="unknown-word-for-declined"),
        pytest.param(Webhook(passes_on, "declined"), False, id="rejected"),
        pytest.param(Webhook(filters_out, "forged", may_time_out=True), False, id="filtered-out"),
        pytest.param(Webhook(filters_out, "declined"), True, id="dropped"),
    ],
)
@pytest.mark.parametrize("case", ["no-fault", pytest.param("payment/signal/signal-early", marks=pytest.mark.slow)])
def test_a_scenario_that_rolls_back_fails_only_for_a_lost_event(webhook, is_wrong, case):
    unpaid = Scenario("unpaid", signals={"payment": webhook}, expect=Compensated)
    matrix = matrix_of(Payment("paid"), scenarios=[unpaid])
    if is_wrong:
        assert is_lost(matrix.run("checkout/unpaid/no-fault"))
    else:
        assert_passes(matrix, [f"checkout/unpaid/{case}"])


def test_a_plain_signal_that_until_ignores_may_time_out():
    unpaid = Scenario("unpaid", signals={"payment": Payment("pending")}, expect=Compensated)
    assert_passes(matrix_of(Payment("paid"), scenarios=[unpaid]), ["checkout/unpaid/no-fault"])


def test_a_handler_may_signal_later_although_a_crash_outlasts_the_wait():
    tasks = []

    async def queues(client, world, saga_id, status):
        tasks.append(asyncio.create_task(passes_on(client, world, saga_id, status)))

    result = matrix_of(Webhook(queues, "paid"), checkout(timeout_s=5)).run(
        "checkout/payment/signal/killed-while-waiting"
    )
    assert result.consistent, result.report()
    assert "SIGNAL_TIMED_OUT" in result.end


def test_a_handler_may_abort_the_saga_instead_of_signalling():
    async def aborts(client, world, saga_id, status):
        await client.abort(saga_id, status)

    cancelled = Scenario("cancelled", signals={"payment": Webhook(aborts, "cancelled")}, expect=Compensated)
    assert_passes(matrix_of(Payment("paid"), scenarios=[cancelled]), ["checkout/cancelled/no-fault"])


def test_a_blocking_handler_may_wait_for_the_outcome():
    ends = []

    def waits(client, world, saga_id, status):
        passes_on_blocking(client, world, saga_id, status)
        ends.append(client.handle("checkout", saga_id).wait())

    assert_passes(matrix_of(Webhook(waits, "paid")), [EARLY, "checkout/payment/signal/killed-while-waiting"])
    assert [type(end) for end in ends] == [Committed, Committed]


def test_only_the_event_that_raised_is_delivered_again():
    attempts = []

    async def fails_twice(client, world, saga_id, status):
        attempts.append((status, round(monotonic())))
        if len(attempts) in (2, 3):
            raise ConnectionError
        await passes_on(client, world, saga_id, status)

    assert_passes(matrix_of(Webhook(fails_twice, "pending", "paid")), ["checkout/no-fault"])
    assert attempts == [("pending", 0), ("paid", 0), ("paid", 1), ("paid", 3)]


async def is_waiting(client, saga_id):
    saga = await client.get(saga_id)
    return any(intent.state == Intent.STATE_WAITING for intent in saga.intents)


def test_a_handler_may_refuse_an_event_until_the_wait_begins():
    async def refuses(client, world, saga_id, status):
        if not await is_waiting(client, saga_id):
            raise LookupError
        await passes_on(client, world, saga_id, status)

    result = matrix_of(Webhook(refuses, "paid"), checkout(timeout_s=0.5)).run(EARLY)
    assert result.end == "COMMITTED"
    assert result.findings == ()


def test_an_event_that_needs_the_order_still_overtakes_its_response():
    async def drops_unless_waiting(client, world, saga_id, status):
        if saga_id not in world.ordered:
            raise LookupError("the provider has no order yet")
        if await is_waiting(client, saga_id):
            await passes_on(client, world, saga_id, status)

    matrix = matrix_of(Webhook(drops_unless_waiting, "paid"))
    assert_passes(matrix, ["checkout/no-fault"])
    assert is_lost(matrix.run(EARLY))


@pytest.mark.provokes("webhook-always-raises")
def test_a_handler_that_never_accepts_a_late_event_gets_a_warning():
    async def lets_errors_through(client, world, saga_id, status):
        await client.signal(saga_id, "payment", Payment(status))

    result = matrix_of(Webhook(lets_errors_through, "paid")).run("checkout/payment/signal/signal-late")
    assert result.consistent, result.report()
    (warning,) = result.warnings
    assert "raised SignalNotExpectedError on every delivery" in warning


@pytest.mark.parametrize("timeout_s", [90, None])
def test_a_handler_that_always_raises_fails_a_scenario_that_rolls_back(timeout_s):
    async def crashes(client, world, saga_id, status):
        raise KeyError("amount")

    declined = Scenario("declined", signals={"payment": Webhook(crashes, "declined")}, expect=Compensated)
    matrix = matrix_of(Payment("paid"), checkout(timeout_s=timeout_s), scenarios=[declined])
    (finding,) = matrix.run("checkout/declined/no-fault").findings
    assert "KeyError" in finding


def test_a_function_that_returns_a_coroutine_is_named():
    def forgets_to_await(*arguments):
        return passes_on(*arguments)

    result = matrix_of(Webhook(forgets_to_await, "paid")).run("checkout/no-fault")
    assert "use `async def`" in result.findings[0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((passes_on,), "at least one event"),
        (("paid", passes_on), "takes a function of"),
        ((lambda client, world: None, "paid"), "takes a function of"),
    ],
)
def test_wrong_arguments_are_refused(arguments, message):
    with pytest.raises(DefinitionError, match=message):
        Webhook(*arguments)


def test_a_function_without_webhook_is_refused():
    with pytest.raises(DefinitionError, match=r"Webhook\(deliver, event\)"):
        matrix_of(passes_on)
    with pytest.raises(DefinitionError, match=r"Webhook\(deliver, event\)"):
        Scenario("paid", signals={"payment": passes_on}, expect=Committed)


def test_the_sample_keeps_the_signal_faults_of_a_scenario_with_a_webhook():
    scenarios = [
        Scenario("hooked", signals={"payment": Webhook(passes_on, "paid")}, expect=Committed),
        Scenario("declined", signals={"payment": Payment("declined")}, expect=Compensated),
    ]
    sample = matrix_of(Payment("paid"), scenarios=scenarios).sample()
    scenario_names = [case.scenario for case in sample if case.fault == "signal-early"]
    assert scenario_names == ["", "hooked"]


def test_the_runner_reports_each_delivery(capsys):
    assert main(["tests.sdk.testing.matrix.checkouts:DROPPING", "--case", EARLY]) == 1
    report = capsys.readouterr().out
    assert f"wrong   {LOST_EVENT}" in report
    assert "the webhook of case/payment gets 'paid'" in report


class Loyalty(Shop):
    points = 0

    def check_all(self, ends):
        assert self.points == sum(isinstance(end, Committed) for end in ends), "an update was lost"


async def loses_an_update(client, world, saga_id, status):
    points = world.points
    await asyncio.sleep(0.01)
    with suppress(SignalNotExpectedError):
        await client.signal(saga_id, "payment", Payment(status))
        world.points = points + 1


async def awards_atomically(client, world, saga_id, status):
    await passes_on(client, world, saga_id, status)
    world.points += 1


def awards_in_a_thread(client, world, saga_id, status):
    passes_on_blocking(client, world, saga_id, status)
    world.points += 1


@pytest.mark.slow
@pytest.mark.parametrize("deliver", [loses_an_update, awards_atomically, awards_in_a_thread])
@pytest.mark.parametrize("in_child", [False, True])
def test_the_handlers_of_concurrent_sagas_race(deliver, in_child):
    matrix = FaultMatrix.concurrent(
        parent_of(checkout()) if in_child else checkout(),
        inputs=[Cart("A1"), Cart("A2")],
        world=lambda: nullcontext(Loyalty()),
        signals={"checkout.payment" if in_child else "payment": Webhook(deliver, "paid")},
        name="race",
    )
    result = matrix.run("race/no-fault")
    assert result.consistent == (deliver is not loses_an_update), result.report()
    assert result.consistent or "an update was lost" in result.findings[0]
