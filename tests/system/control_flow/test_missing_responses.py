"""The SDK and the CLI refuse a condition that is true only because the step that it reads has no response."""

import json
import sys
from datetime import timedelta

import pytest
from google.protobuf.json_format import MessageToJson
from typer.testing import CliRunner

from amends import DefinitionError, Saga, is_one_of, is_set, not_
from amends.cli.app import app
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


@pytest.mark.parametrize("case", UNINTENDED)
def test_step_that_would_run_for_lack_of_a_response_is_refused(case):
    add_source, condition, cause = UNINTENDED[case]

    with pytest.raises(DefinitionError, match=rf"step s\.reader also runs if source {cause}.*missing_ok=True"):
        build(add_source, condition).definition()


@pytest.mark.parametrize("case", UNINTENDED)
@with_workshop
async def test_missing_ok_lets_the_step_run(rehearsal, case):
    add_source, condition, _ = UNINTENDED[case]

    await rehearsal.run(build(add_source, condition, missing_ok=True), Order())

    assert "reader" in log.done


def test_missing_ok_is_not_part_of_the_definition():
    assert build(plain, unnamed, missing_ok=True).definition() == build(plain, unnamed).definition()


@pytest.mark.parametrize("case", SAFE)
@with_workshop
async def test_safe_condition_is_accepted(rehearsal, case):
    await rehearsal.run(build(*SAFE[case]), Order())

    assert rehearsal.warnings == []
    assert ("reader" in log.done) == case.startswith("asks")


def notices(*refused):
    """Return a saga whose `on_compensated` steps have `missing_ok`, except for these."""
    saga = Saga("s", input=Order)
    saga.step("first", work(Job("refuse")))
    review = saga.wait_for("review", Decision, timeout=SECOND, on_timeout="continue")
    source = plain(saga)
    notice = saga.on_compensated(
        "notice", work(Job("notice")), when=unnamed(source, missing_ok="notice" not in refused)
    )
    in_time = not_(review.timed_out, missing_ok="in_time" not in refused)
    saga.on_compensated("in_time", work(Job("in time")), when=in_time)
    always = saga.on_compensated("always", work(Job("always")))
    saga.on_compensated("safe", work(Job("safe")), when=unnamed(always))
    saga.on_compensated("second", work(Job("second")), when=unnamed(notice, missing_ok="second" not in refused))
    return saga


@with_workshop
async def test_on_compensated_step_may_find_any_forward_step_without_a_response(rehearsal):
    causes = {
        "notice": "source has not run before the rollback",
        "in_time": "review has not run before the rollback",
        "second": "notice is skipped by its when=",
    }
    for step, cause in causes.items():
        with pytest.raises(DefinitionError, match=f"{step} also runs if {cause}"):
            notices(step).definition()

    await rehearsal.run(notices(), Order())

    assert log.done == ["notice", "in time", "always"]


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
    """Return the exit code of a check, and its faults."""
    result = CliRunner().invoke(app, ["check", "--json", *map(str, arguments)], catch_exceptions=False)
    (checked,) = json.loads(result.stdout)["definitions"]
    return result.exit_code, [
        (fault["path"], fault["description"].partition(" also")[0]) for fault in checked["faults"]
    ]


@pytest.mark.parametrize("missing_ok", [False, True])
def test_check_names_the_step_of_a_child_once(tmp_path, monkeypatch, missing_ok):
    monkeypatch.setattr(sys, "path", [*sys.path])
    module = tmp_path / "charges.py"
    module.write_text(CHARGES.format(missing_ok=missing_ok))

    assert check(module) == ((0, []) if missing_ok else (1, [("", "step charges.try3")]))


def test_json_definition_needs_an_option(tmp_path):
    saga = Saga("s", input=Order)
    source = expiring_wait(saga)
    saga.read_only("reader", echo(saga.input), when=unnamed(source, missing_ok=True))
    file = tmp_path / "s.json"
    file.write_text(MessageToJson(saga.definition()))

    assert check(file) == (1, [("steps[1].when", "step s.reader")])
    assert check(file, "--missing-ok", "s.source") == check(file)
    assert check(file, "--missing-ok", "s.reader") == (0, [])

    ledger = f"sqlite:///{tmp_path}/sagas.db"
    applied = CliRunner().invoke(app, ["definition", "apply", str(file), "--coordinator", ledger])
    assert applied.exit_code == 1
    assert "--missing-ok" in applied.stdout
