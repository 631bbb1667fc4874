"""Runs a program as a saga function, in a rehearsal.

Releases from 0.6.0 on can run this module too. It then reads pickled programs, and writes what they did.
"""

import asyncio
import pickle
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from unittest.mock import patch

from amends import AmendsError, Committed, Rejected, Retry, RunningSaga, Service, SignalNotExpectedError, TryLater
from amends.testing import FunctionFailedError, Rehearsal, run
from tests.verification.plain_asyncio.interpreter import Interpreter
from tests.verification.plain_asyncio.oracle import MARGIN_S, now_s
from tests.verification.plain_asyncio.programs import COMPENSATABLE, SIGNALS

SECOND = timedelta(seconds=1)
HOUR = timedelta(hours=1)
SETTINGS = {"idle_unload_s": HOUR.total_seconds()}
"""The timer of a saga that has left the coordinator's memory may end up to one sweep late."""
METHODS = {
    "read": ("call", {"read_only": True}),
    "reminder": ("call", {"compensation": False}),
    "call": ("call", {}),
    "savepoint_call": ("call", {}),
    "try_call": ("try_call", {}),
    "pivot": ("pivot", {}),
    "retriable": ("retriable", {}),
}
"""The method of `RunningSaga` for each kind of step, with its options."""
FAILURES = {"StepRejected": "rejected", "StepGivenUp": "given_up"}


@dataclass
class Observed:
    """The counterpart of `Expected`. `reports` has the warnings, and the error of a run that has failed."""

    result: object = None
    calls: list = field(default_factory=list)
    compensated: list = field(default_factory=list)
    reports: list = field(default_factory=list)
    timeline: str = field(default="", repr=False)


@dataclass
class Job:
    name: str
    seen_count: int


@dataclass
class Event:
    number: int


@dataclass
class Output:
    seen: list[str]


class SagaBackend:
    def __init__(self, saga, work, write):
        self._saga = saga
        self._work = work
        self._write = write

    async def call(self, node, seen_count):
        method, options = METHODS[node.kind]
        step = self._write if node.kind in COMPENSATABLE else self._work
        # A step is given up if its budget ends during the attempt that follows the outage.
        budget = (node.outage_s + node.seconds / 2) * SECOND if node.outcome == "given_up" else HOUR
        retry = Retry(initial_delay=SECOND / 1_000, total_timeout=budget)

        try:
            await getattr(self._saga, method)(node.step, step(Job(node.name, seen_count)), retry=retry, **options)
        except AmendsError as error:  # Release 0.6.0 has no `StepFailed`.
            return FAILURES[type(error).__name__]
        return "done"

    async def compensate(self, name):
        options = {"every": True} if hasattr(self._saga, "savepoint") else {}  # Release 0.7.0 has neither.
        await self._saga.compensate(name, **options)

    def savepoint(self):
        return self._saga.savepoint()

    async def wait(self, node):
        options = {"past_pivot": True} if node.past_pivot else {}
        if node.kind == "sleep":
            return await self._saga.sleep(node.name, node.seconds * SECOND, **options)

        if node.seconds:
            options |= {"timeout": node.seconds * SECOND, "on_timeout": "continue"}
        event = await self._saga.wait_for(node.signal, Event, **options)
        return None if event is None else event.number


def add_steps(service, program, observed):
    """Return a step without a compensation, and one that has one."""
    nodes = {node.name: node for node in program.nodes}
    outages_s = {node.name: node.outage_s for node in program.nodes}
    effects = set()

    async def work(job: Job) -> None:
        node = nodes[job.name]
        if outage_s := outages_s.pop(job.name, 0):
            raise TryLater("down", retry_after=outage_s * SECOND)  # A requested delay has no jitter.

        observed.calls.append((job.name, job.seen_count, now_s()))
        if node.outcome == "done":
            effects.add(job.name)
        await asyncio.sleep(node.seconds)
        if node.outcome == "rejected":
            raise Rejected("declined")
        if node.outcome == "given_up":
            raise TryLater("down again")

    @service.step
    async def write(job: Job) -> None:
        await work(job)

    @write.compensate
    async def undo(job: Job, _: None) -> None:
        if job.name in effects:
            observed.compensated.append(job.name)
            await asyncio.sleep(nodes[job.name].seconds)

    return service.step(work), write


def rehearse(program):
    with ExitStack() as patches:
        # An outcome that comes between two long polls is late by the rest of that pause, which could decide a race.
        for name, module in list(sys.modules.items()):
            if name.startswith("amends.participant._runs.") and hasattr(module, "POLL_PAUSE_S"):
                patches.enter_context(patch.object(module, "POLL_PAUSE_S", MARGIN_S / 20))
        return run(partial(run_as_saga, program))


async def run_as_saga(program):
    observed = Observed()
    service = Service("plain.Programs", barrier=False, timeout=timedelta(minutes=5))
    steps = add_steps(service, program, observed)

    @service.saga(timeout=3 * HOUR, signals=dict.fromkeys((*SIGNALS, "cancel"), Event))
    async def function(saga: RunningSaga, _: Event) -> Output:
        return Output(await Interpreter(SagaBackend(saga, *steps)).run(program))

    rehearsal = Rehearsal({"programs": [service]}, settings=SETTINGS)
    rehearsal.warnings.clear()  # It warns that only a rehearsal has this setting.
    try:
        async with rehearsal:
            handle = await rehearsal.client.start(function, Event(0))
            for number, signal in enumerate(program.signals):
                rehearsal.later(send(handle, number, *signal))
            end = handle.end(await rehearsal.settled(handle.saga_id))
            observed.result = end.output.seen if isinstance(end, Committed) else end.failure.message
    except FunctionFailedError as error:
        observed.reports.append(str(error))

    observed.reports += rehearsal.warnings
    observed.timeline = rehearsal.timeline()
    return observed


async def send(handle, number, time_s, name):
    await asyncio.sleep(time_s)
    with suppress(SignalNotExpectedError):
        await handle.signal(name, Event(number))


if __name__ == "__main__":
    programs = pickle.load(sys.stdin.buffer)  # noqa: S301 - the test wrote it
    pickle.dump([vars(rehearse(program)) for program in programs], sys.stdout.buffer)
