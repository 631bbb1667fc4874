"""`amends check` and rehearsals warn of a condition that is true because the step that it reads has no response."""

import json
import sys
from datetime import timedelta

import pytest
from google.protobuf.json_format import MessageToJson
from typer.testing import CliRunner

from amends import Saga, is_one_of, is_set, not_
from amends.cli.app import app
from amends_coordinator.definitions.validation.registration import resolve
from tests.system.control_flow.workshop import Decision, Job, Order, echo, log, progress, with_workshop, work

SECOND = timedelta(seconds=1)


def new_child():
    child = Saga("child", input=Job, output=Job)
    child.output(Job)(name=child.pivot("inner", work(child.input)).response.name)
    return child


def skipped(saga):
    return saga.step("source", work(Job("source")), when=saga.input.rush)


def plain(saga):
    return saga.step("source", work(Job("source")))


def skipped_wait(saga):
    return saga.wait_for("source", Job, timeout=SECOND, on_timeout="continue", when=saga.input.rush)


def expiring_wait(saga):
    return saga.wait_for("source", Job, timeout=SECOND, on_timeout="continue")


def fan_out(saga, **options):
    return saga.for_each("source", saga.input.jobs, work, **options)


def guarded_by(earlier):
    def add(saga):
        first = saga.read_only("first", echo(saga.input), **earlier(saga))
        return saga.step("source", work(Job("source")), when=is_set(first.response))

    return add


def unnamed(source, **options):
    return not_(is_set(source.response.name), **options)


def no_names(source, **options):
    return not_(is_set(source.collect(lambda job: job.name)), **options)


UNINTENDED = {
    "skipped": (skipped, unnamed, "is skipped"),
    "skipped in turn": (guarded_by(lambda saga: {"when": saga.input.rush}), unnamed, "is skipped"),
    "values": (skipped, lambda source, **options: not_(is_one_of(source.response.name, ""), **options), "is skipped"),
    "skipped poll": (
        lambda saga: saga.poll("source", progress(Job("1")), until=lambda d: d.approved, when=saga.input.rush),
        lambda source, **options: not_(source.response.approved, **options),
        "is skipped",
    ),
    "skipped child": (lambda saga: saga.pivot("source", new_child()(Job("a")), when=saga.input.rush), unnamed, "is sk"),
    "skipped fan-out": (lambda saga: fan_out(saga, when=saga.input.rush), no_names, "is skipped"),
    "empty fan-out": (fan_out, no_names, "has no items"),
    "best effort": (lambda saga: saga.read_only("source", work(Job("refuse")), best_effort=True), unnamed, "fails"),
    "best-effort child": (
        lambda saga: saga.retriable("source", new_child()(Job("refuse")), best_effort=True),
        unnamed,
        "fails",
    ),
    "best-effort wait": (lambda saga: saga.wait_for("source", Job, timeout=SECOND, best_effort=True), unnamed, "fails"),
    "timeout": (expiring_wait, unnamed, "times out"),
    "not timed out": (skipped_wait, lambda source, **options: not_(source.timed_out, **options), "is skipped"),
}

SAFE = {
    "always responds": (plain, unnamed),
    "guard always holds": (guarded_by(lambda _: {}), unnamed),
    "wait fails on its timeout": (lambda saga: saga.wait_for("source", Job, timeout=SECOND), unnamed),
    "positive": (skipped, lambda source: is_set(source.response.name)),
    "equals the default": (skipped, lambda source: is_one_of(source.response.name, "")),
    "negated twice": (skipped, lambda source: not_(unnamed(source))),
    "asks whether it ran": (skipped, lambda source: not_(is_set(source.response))),
    "asks whether items ran": (fan_out, lambda source: not_(is_set(source.responses))),
    "timed out": (skipped_wait, lambda source: source.timed_out),
    "did not time out": (expiring_wait, lambda source: not_(source.timed_out)),
}


def build(add_source, condition, **options):
    saga = Saga("s", input=Order)
    source = add_source(saga)
    saga.retriable("reader", work(Job("reader")), when=condition(source, **options))
    return saga


@pytest.mark.provokes("missing-response")
@pytest.mark.parametrize("case", UNINTENDED)
@with_workshop
async def test_step_that_runs_for_lack_of_a_response_gets_a_warning(rehearsal, case):
    add_source, condition, cause = UNINTENDED[case]

    await rehearsal.run(build(add_source, condition), Order())

    assert "reader" in log.done
    (warning,) = rehearsal.warnings
    assert warning.startswith(f"step s.reader also runs if source {cause}")


@pytest.mark.parametrize("case", UNINTENDED)
@with_workshop
async def test_missing_ok_removes_the_warning_and_keeps_the_version(rehearsal, case):
    add_source, condition, _ = UNINTENDED[case]
    saga = build(add_source, condition, missing_ok=True)

    await rehearsal.run(saga, Order())

    assert "reader" in log.done
    assert rehearsal.warnings == []
    assert resolve(saga.definition()).version == resolve(build(add_source, condition).definition()).version


@pytest.mark.parametrize("case", SAFE)
@with_workshop
async def test_safe_condition_gets_no_warning(rehearsal, case):
    await rehearsal.run(build(*SAFE[case]), Order())

    assert rehearsal.warnings == []
    assert ("reader" in log.done) == case.startswith("asks")


@with_workshop
async def test_on_compensated_step_may_find_any_forward_step_without_a_response(rehearsal):
    saga = Saga("s", input=Order)
    saga.step("first", work(Job("refuse")))
    review = saga.wait_for("review", Decision, timeout=SECOND, on_timeout="continue")
    source = plain(saga)
    notice = saga.on_compensated("notice", work(Job("notice")), when=unnamed(source))
    saga.on_compensated("in_time", work(Job("in time")), when=not_(review.timed_out))
    always = saga.on_compensated("always", work(Job("always")))
    saga.on_compensated("safe", work(Job("safe")), when=unnamed(always))
    saga.on_compensated("second", work(Job("second")), when=unnamed(notice))

    await rehearsal.run(saga, Order())

    assert log.done == ["notice", "in time", "always"]
    assert [warning.partition(",")[0] for warning in rehearsal.warnings] == [
        "step s.notice also runs if source has not run before the rollback",
        "step s.in_time also runs if review has not run before the rollback",
        "step s.second also runs if notice is skipped by its when=",
    ]


CHARGES = """
from amends import Saga, not_
from tests.system.control_flow.workshop import Job, progress

def charges():
    saga = Saga("charges", input=Job)
    try1 = saga.read_only("try1", progress(saga.input))
    try2 = saga.read_only("try2", progress(saga.input), when=not_(try1.response.approved))
    saga.read_only("try3", progress(saga.input), when=not_(try2.response.approved, missing_ok={missing_ok}))
    return saga

parent = Saga("parent", input=Job)
parent.read_only("first", charges()(parent.input))
parent.read_only("second", charges()(parent.input))
"""


def check(*arguments):
    """Return the exit code of a strict check, and the paths of its warnings."""
    result = CliRunner().invoke(app, ["check", "--strict", "--json", *map(str, arguments)], catch_exceptions=False)
    (checked,) = json.loads(result.stdout)["definitions"]
    return result.exit_code, [warning["path"] for warning in checked["warnings"]]


@pytest.mark.parametrize("missing_ok", [False, True])
def test_check_warns_once_of_a_child(tmp_path, monkeypatch, missing_ok):
    monkeypatch.setattr(sys, "path", [*sys.path])
    module = tmp_path / "charges.py"
    module.write_text(CHARGES.format(missing_ok=missing_ok))

    assert check(module) == ((0, []) if missing_ok else (1, ["steps[1].action.saga.steps[2].when"]))


def test_check_takes_an_option_or_an_accepted_code_for_json(tmp_path, monkeypatch):
    saga = Saga("s", input=Order)
    source = expiring_wait(saga)
    saga.read_only("reader", echo(saga.input), when=unnamed(source))
    file = tmp_path / "s.json"
    file.write_text(MessageToJson(saga.definition()))

    assert check(file) == (1, ["steps[1].when"])
    assert check(file, "--missing-ok", "s.source") == (1, ["steps[1].when"])
    assert check(file, "--missing-ok", "s.reader") == (0, [])

    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "missing-response:source")
    assert check(file) == (1, ["steps[1].when"])
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", '"missing-response:reader"')  # An env file may keep the quotes.
    assert check(file) == (0, [])
