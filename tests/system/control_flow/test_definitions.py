"""Validation and explanation of the step forms, in JSON and in the builder."""

import re
from datetime import timedelta

import pytest
from google.protobuf.json_format import ParseDict

from amends import DefinitionError, NotAValueError, Saga, is_one_of, is_set
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Intent
from amends_coordinator.core.model.plan import Payloads
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.plans import plan_of
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve
from tests.system.control_flow.workshop import Decision, Job, Order, echo, progress, work

everything = Saga("s", input=Order)
everything.undo_only("a", work(Job("x")), when=is_set(everything.input.extra))
everything.for_each("b", everything.input.jobs, work)
everything.wait_for("c", Decision, timeout=timedelta(seconds=30), rejected_if=lambda given: given.approved)
everything.retriable("d", work(Job()), best_effort=True)
everything.poll("e", progress(Job()), until=lambda given: is_one_of(given.by, "x", "y"))

DECISION = everything.definition().steps[2].signal.message_type
ECHO = {"method": "flow.Workshop/Echo"}
READ = {"kind": "STEP_KIND_READ_ONLY", "action": ECHO}
WAIT = {"message_type": DECISION}
EACH = READ | {"for_each": {"input": "names"}}


def reading(**binding):
    return {"kind": "STEP_KIND_READ_ONLY", "action": ECHO | {"request": {"bindings": [{"target": "size", **binding}]}}}


def test_resolution_is_idempotent_and_check_explains_each_form():
    resolved = resolve(everything.definition())
    assert resolve(resolved) == resolved
    assert [sentence for step in explain(resolved).steps for sentence in step.flow] == [
        "only if input.extra is set; else it is skipped, and fields that read it stay empty",
        "undo-only: every rollback runs its compensation",
        "once per item of input.jobs, 8 at a time, for at most 1000 items",
        f"waits for the signal {DECISION}; after 30 s the saga rolls back",
        "if response.approved is true, the saga rolls back",
        "best effort: the saga continues if it fails",
        "every 10 s until response.by is x or y; after 1 h it is parked for an operator",
    ]


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([READ | {"when": {}}], "when: a source is required"),
        ([READ | {"when": {"input": "extra"}}], "name a bool field"),
        ([READ | {"when": {"input": "rsh"}}], "did you mean 'rush'"),
        ([READ | {"when": {"input": "rush", "values": ["x"]}}], "name an enum or string field"),
        ([READ | {"when": {"step_response": {"step": "s1", "path": "rush"}}}, READ], "may not have run yet"),
        ([READ | {"for_each": {"input": "extra"}}], "name a repeated field"),
        ([READ | {"for_each": {"input": "jobs", "concurrency": -1}}], "must be from 1 to 64"),
        ([EACH | {"name": "x" * 61}], "at most 60 characters"),
        ([EACH | {"kind": "STEP_KIND_PIVOT"}], "for_each: only allowed"),
        ([EACH | reading(item="name")], "has no field 'name'"),
        ([reading(item="")], "only the calls of a for_each step"),
        ([EACH, reading(step_response={"step": "s0", "path": "size"})], "repeated string does not fit"),
        ([EACH, reading(step_response={"step": "s0", "path": "jobs"})], "lists cannot nest"),
        ([{"kind": "STEP_KIND_PIVOT", "action": ECHO, "best_effort": True}], "best_effort: only allowed"),
        ([{"undo_only": True}], "compensation: required"),
        ([{"undo_only": True, "compensation": ECHO}], "nothing fills"),
        ([READ, {"undo_only": True, "compensation": ECHO}], "list it first"),
        ([{"signal": {}}], "message_type: required"),
        ([{"signal": WAIT, "action": ECHO}], "action: not allowed with `signal`"),
        ([{"signal": WAIT | {"timeout": "7200s"}}], "longer than the saga's timeout (1 h)"),
        ([{"signal": WAIT}, reading(step_request={"step": "s0"})], "has no request"),
        (
            [READ | {"kind": "STEP_KIND_PIVOT"}, {"signal": WAIT | {"rejected_if": {"response": "approved"}}}],
            "nothing is rejected after the point of no return",
        ),
        ([{"action": ECHO, "poll": {}}], "poll.until.response: required"),
    ],
)
def test_invalid_json_step_is_reported(steps, error):
    valid = everything.definition()
    definition = SagaDefinition(name="s", input_type=valid.input_type, descriptors=valid.descriptors)
    ParseDict({"steps": [{"name": f"s{index}"} | step for index, step in enumerate(steps)]}, definition)
    with pytest.raises(InvalidDefinitionError, match=re.escape(error)):
        resolve(definition)


def test_protobuf_enum_is_tested_by_name():
    saga = Saga("s", input=Intent)
    saga.step("a", work(Job()), when=is_one_of(saga.input.state, Intent.STATE_PARKED))
    definition = saga.definition()
    when = plan_of(resolve(definition)).steps[0].when
    inputs = (Intent(state=state).SerializeToString() for state in (Intent.STATE_PARKED, Intent.STATE_PENDING, 999))
    assert [when(Payloads(each, lambda *_: None)) for each in inputs] == [True, False, False]
    definition.steps[0].when.values[0] = "STATE_PARKD"
    with pytest.raises(InvalidDefinitionError, match="did you mean 'STATE_PARKED'"):
        resolve(definition)


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda saga, _: saga.step("x", work(Job()), when=saga.input.extra is not None), "write is_set(x)"),
        (lambda saga, _: saga.step("x", work(Job()), when=saga.input.extra), "use a bool, is_set()"),
        (lambda saga, _: saga.step("x", work(Job()), when=not is_set(saga.input.extra)), "negate it with not_()"),
        (lambda saga, _: saga.step("x", work(Job()), when=everything.input.rush), "use its own references"),
        (lambda saga, each: saga.step("x", work(each.response)), "use its `responses`"),
        (lambda saga, each: saga.step("x", work(each.item)), "belongs to one item"),
        (lambda saga, _: saga.for_each("x", [Job()], work), "needs a field of the input"),
        (lambda saga, _: saga.for_each("x", saga.input.size, work), "items must be a list"),
        (lambda saga, _: saga.for_each("x", saga.input.jobs, work, best_effort=True), "best_effort needs"),
        (lambda saga, _: saga.undo_only("x", work(Job())), "before all other steps"),
        (lambda saga, _: saga.poll("x", echo(Order()), until=lambda _: saga.input.rush), "a field of its argument"),
    ],
)
def test_builder_reports_a_mistake_on_its_line(mistake, error):
    saga = Saga("s", input=Order)
    each = saga.for_each("each", saga.input.jobs, work)
    with pytest.raises((DefinitionError, NotAValueError), match=re.escape(error)):
        mistake(saga, each)
    assert saga.steps == (each,)
