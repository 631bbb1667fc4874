"""Runs a program as a saga, in a rehearsal.

The previous release can run this module too. It then reads pickled programs, and writes what they did.
"""

import asyncio
import logging
import pickle
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from types import ModuleType
from unittest.mock import patch

from typer.testing import CliRunner

from amends import PastPointOfNoReturnError, SignalNotExpectedError
from amends.cli.app import app
from amends.testing import FunctionFailedError, OperatorRequiredError, Rehearsal, run
from amends.testing._runtime.rehearsal import RehearsedClock  # The previous release has it here too.
from amends.v1.saga_pb2 import Saga
from tests.verification.plain_asyncio.application import HOUR, Application, Event
from tests.verification.plain_asyncio.observed import Observed
from tests.verification.plain_asyncio.oracle import MARGIN_S, now_s

SETTINGS = {"idle_unload_s": HOUR.total_seconds()}
"""The timer of a saga that has left the coordinator's memory may end up to one sweep late."""
PATIENCE_S = 600
"""A crowd starts within one instant of virtual time, which can take minutes of real time on a busy machine."""


def rehearse(program):
    with ExitStack() as patches:
        # An outcome that comes between two long polls is late by the rest of that pause, which could decide a race.
        for name, module in list(sys.modules.items()):
            if name.startswith("amends._functions.") and hasattr(module, "POLL_PAUSE_S"):
                patches.enter_context(patch.object(module, "POLL_PAUSE_S", MARGIN_S / 20))
        # A release that drew one more random number would otherwise give every later retry another jitter.
        patches.enter_context(patch.object(RehearsedClock, "fraction", lambda _: 0.5))
        return run(partial(run_as_saga, program), patience_s=PATIENCE_S)


async def run_as_saga(program):
    observed = Observed()
    application = Application(program, observed)
    rehearsal = Rehearsal({"programs": [application.service]}, fault=application.faults, settings=SETTINGS)
    rehearsal.warnings.clear()  # It warns that only a rehearsal has this setting.

    try:
        async with rehearsal:
            crowd = rehearsal.later(run_crowd(rehearsal, application.crowd, program.crowd_size, observed))
            handle = await rehearsal.client.start(application.saga, Event(0), saga_id="program")
            schedule_events(rehearsal, handle, program)
            record_end(handle, await settled(rehearsal, handle), observed)
            await crowd
    except FunctionFailedError as error:
        observed.reports.append(str(error))

    observed.reports += map(str, rehearsal.warnings)  # A pickle cannot name a class of another release.
    observed.timeline = rehearsal.timeline()
    return observed


async def run_crowd(rehearsal, saga, size, observed):
    handles = [await rehearsal.client.start(saga, Event(0), saga_id=f"crowd-{number}") for number in range(size)]
    for handle in handles:
        member = await settled(rehearsal, handle)
        observed.crowd_ends[Saga.State.Name(member.state), member.unproven, member.attention_required] += 1
    observed.crowd_end_s = now_s()


async def settled(rehearsal, handle):
    try:
        return await rehearsal.settled(handle.saga_id)
    except OperatorRequiredError as error:
        return error.saga


def record_end(handle, saga, observed):
    has_ended = saga.state not in (Saga.STATE_RUNNING, Saga.STATE_COMPENSATING)
    observed.state = Saga.State.Name(saga.state)
    observed.reason = saga.failure.reason
    observed.unproven = saga.unproven
    observed.needs_operator = saga.attention_required or not has_ended  # The operator may have to repair a child.
    observed.end_s = now_s()

    if saga.state == Saga.STATE_COMMITTED:
        output = handle.end(saga).output
        observed.result = output.seen if output else []  # A declared saga has no output.
    elif has_ended:
        observed.result = saga.failure.message


def schedule_events(rehearsal, handle, program):
    for number, signal in enumerate(program.signals):
        rehearsal.later(send(handle, number, *signal))
    if program.abort_s is not None:
        rehearsal.later(abort(handle, program.abort_s))
    if program.crash_s is not None:
        rehearsal.later(crash(rehearsal, program.crash_s))


async def send(handle, number, time_s, name):
    await asyncio.sleep(time_s)
    with suppress(SignalNotExpectedError):
        await handle.signal(name, Event(number), raise_if_ignored=False)  # Plain asyncio refuses no signal.


async def abort(handle, time_s):
    await asyncio.sleep(time_s)
    with suppress(PastPointOfNoReturnError):
        await handle.abort("changed my mind")


async def crash(rehearsal, time_s):
    await asyncio.sleep(time_s)
    rehearsal.kill()


def check_status(program):
    """Return the exit status of `amends check --strict` for a module that has the program's saga."""
    module = ModuleType("checked_program")
    module.saga = Application(program, Observed()).saga
    sys.modules[module.__name__] = module
    return CliRunner().invoke(app, ["check", "--strict", "--json", module.__name__], catch_exceptions=False).exit_code


def main():
    logging.disable()  # The faults cause many tracebacks.
    programs = pickle.load(sys.stdin.buffer)  # noqa: S301 - the test wrote it
    results = [replace(rehearse(program), check_status=check_status(program)) for program in programs]
    pickle.dump(results, sys.stdout.buffer)


if __name__ == "__main__":
    main()
