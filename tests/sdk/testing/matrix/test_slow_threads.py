"""Virtual time waits for a woken thread of the SDK, and never slows down for the SDK's own requests."""

import threading
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest

from amends import ReplyTimeoutError, Service, Signal, SyncRunningSaga, TryLater
from amends.testing import FaultMatrix, Webhook, monotonic
from amends.testing._runtime.pacing import Span
from amends.testing._runtime.stacks import WATCHDOG, thread_frames

pytestmark = pytest.mark.slow

desk = Service("threads.Desk", barrier=False)
question = Signal("question", str, reply=bool)


@desk.step(compensation=False)
async def look_up(delay_s: int) -> None:
    if monotonic() < delay_s:
        raise TryLater("not yet")


@desk.saga(signals=[question], timeout=timedelta(days=1))
def enquiry(saga: SyncRunningSaga, delay_s: int) -> None:
    event = saga.receive(question)
    saga.call(look_up(delay_s))
    saga.reply(event, True)


class Desk:
    def participants(self):
        return {"desk": [desk]}

    def check(self, end):
        """The tests check the clock instead."""


def ask(client, world, saga_id, text):
    client.get(saga_id)
    with suppress(ReplyTimeoutError):
        client.ask(saga_id, question, text, event_id="1", timeout=timedelta(minutes=2))


async def ask_async(client, world, saga_id, text):
    with suppress(ReplyTimeoutError):
        await client.ask(saga_id, question, text, event_id="1", timeout=timedelta(minutes=2))


def run_enquiry(deliver, *, delay_s, case="no-fault"):
    signals = {question: Webhook(deliver, "open?")}
    matrix = FaultMatrix(enquiry(delay_s), world=lambda: nullcontext(Desk()), signals=signals)
    result = matrix.run(f"enquiry/{case}")
    assert result.consistent, result.report()


def test_clock_waits_for_a_function_and_a_webhook_that_wake_slowly(monkeypatch):
    delays_s = set()

    def slow_result(future, timeout=None, real_result=Future.result):
        result = real_result(future, timeout)
        if threading.current_thread() is not loop_thread:
            begin_s = monotonic()
            awake = threading.Event()
            waking = threading.Timer(0.1, awake.set)
            waking.name = WATCHDOG  # No observation includes a thread of this name.
            waking.start()
            awake.wait()
            delays_s.add(monotonic() - begin_s)
        return result

    loop_thread = threading.current_thread()
    monkeypatch.setattr(Future, "result", slow_result)

    run_enquiry(ask, delay_s=1)

    assert delays_s == {0}


@pytest.fixture
def without_older_threads(monkeypatch):
    """Hide the threads of earlier tests. One that sleeps might answer a webhook, so it rightly slows the clock down."""
    older = set(threading.enumerate())

    def newer_frames():
        return {thread: frame for thread, frame in thread_frames().items() if thread not in older}

    monkeypatch.setattr("amends.testing._runtime.external_work.thread_frames", newer_frames)


@pytest.mark.usefixtures("without_older_threads")
@pytest.mark.parametrize("deliver", [ask, ask_async])
@pytest.mark.parametrize("case", ["no-fault", "look_up/action/killed-after-intent"])
def test_unanswered_question_takes_no_real_time(deliver, case, monkeypatch):
    paced = []

    def real_time_of(span, _when_s):
        paced.append(span)
        return 0.0

    monkeypatch.setattr(Span, "real_time_of", real_time_of)

    run_enquiry(deliver, delay_s=200, case=case)

    assert paced == []
