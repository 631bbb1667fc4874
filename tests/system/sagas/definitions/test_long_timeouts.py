"""Explicit timeouts and sleeps reach 400 days, so that a yearly plan can span a leap year."""

from dataclasses import dataclass
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from amends import DefinitionError, Saga
from amends._protocol.definitions.child_sagas import needs_format_8
from amends.cli.app import app
from amends.cli.commands.check import checked_definition
from amends.testing import Rehearsal, run
from amends_coordinator.definitions.errors import InvalidDefinitionError
from amends_coordinator.definitions.validation.registration import resolve

pytestmark = pytest.mark.virtual_time

DAY = timedelta(days=1)


@dataclass
class Plan:
    period: timedelta = DAY


def sleeper(length, timeout=400 * DAY, *, locked=False, **options):
    """Without a length, the sleep reads it from the input."""
    saga = Saga("sleeper", input=Plan, timeout=timeout, **options)
    if locked:
        saga.lock("plan")
    saga.sleep("period", length or saga.input.period)
    return saga


def parent_of(child, *, locked=False):
    saga = Saga("parent", input=Plan)
    if locked:
        saga.lock("plan")
    saga.read_only("child", child(saga.input))
    return saga


def test_only_an_explicit_timeout_of_over_366_days_needs_format_8():
    assert not needs_format_8(resolve(parent_of(sleeper(DAY, 366 * DAY)).definition()))
    assert needs_format_8(resolve(sleeper(DAY, 2 * DAY, locked=True, lock_timeout=367 * DAY).definition()))

    parent = resolve(parent_of(sleeper(DAY, 367 * DAY)).definition())
    assert needs_format_8(parent)
    assert parent.timeout.ToTimedelta() == 366 * DAY


@pytest.mark.parametrize(("days", "advice"), [(366, "raise the saga's timeout"), (400, "divide the wait")])
def test_an_error_advises_a_longer_timeout_only_below_the_limit(days, advice):
    def waiter():
        saga = Saga("waiter", input=Plan, timeout=days * DAY)
        saga.wait_for("answer", Plan, timeout=(days + 1) * DAY)
        return saga

    for build in (waiter, lambda: sleeper(days * DAY, days * DAY)):
        with pytest.raises((DefinitionError, InvalidDefinitionError), match=advice):
            resolve(build().definition())


@pytest.mark.parametrize(
    ("saga", "sleep"),
    [
        (sleeper(2 * DAY, locked=True), "period"),
        (sleeper(None, locked=True), "period"),
        (parent_of(sleeper(2 * DAY), locked=True), "child/period"),
        (sleeper(DAY, locked=True), None),
        (sleeper(None, DAY, locked=True), None),
        (sleeper(2 * DAY), None),
        (sleeper(14 * DAY, locked=True, lock_timeout=timedelta(0)), None),
    ],
)
def test_check_warns_of_a_lock_that_is_held_through_a_long_sleep(saga, sleep):
    warnings = checked_definition(saga.definition(), "").warnings
    problems = [warning.description.partition(",")[0] for warning in warnings]
    assert problems == ([f"the saga holds its locks through the sleep {sleep}"] if sleep else [])


long_lock = sleeper(2 * DAY, locked=True)
long_lock_parent = parent_of(long_lock)


@pytest.mark.provokes("long-lock")
@pytest.mark.parametrize(
    ("target", "accepted", "exit_code"),
    [("long_lock", "sleeper", 0), ("long_lock", "sleep", 1), ("long_lock_parent", "sleeper", 0)],
)
def test_strict_check_accepts_the_long_lock_of_a_named_saga(target, accepted, exit_code):
    result = CliRunner().invoke(app, ["check", "--strict", "--long-lock-ok", accepted, f"{__name__}:{target}"])
    assert result.exit_code == exit_code, result.output


def test_a_saga_that_waited_for_its_lock_gets_its_whole_timeout():
    saga = sleeper(None, locked=True)

    async def scenario():
        async with Rehearsal({}) as rehearsal:
            began = rehearsal.now
            await rehearsal.client.start(saga, Plan(DAY))
            waiter = await rehearsal.client.start(saga, Plan(399 * DAY))
            await rehearsal.settled(waiter.saga_id)
            await waiter.result()
            assert (rehearsal.now - began).days == 400

    run(scenario)
