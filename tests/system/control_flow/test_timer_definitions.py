"""Validation of sleeps and of waits with several answers, in the builder and at registration."""

import re
from dataclasses import dataclass
from datetime import timedelta

import pytest
from google.protobuf.descriptor_pb2 import FieldOptions
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.struct_pb2 import Value
from google.protobuf.wrappers_pb2 import StringValue

from amends import DefinitionError, Saga, is_one_of, is_set, not_
from amends._definition import saga as builder
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve
from tests.system.control_flow.workshop import Decision, Job, Order, Size, echo, work

MINUTE = timedelta(minutes=1)
LONG = 40 * MINUTE
"""Two of these exceed the default timeout."""


@dataclass
class Reply:
    by: str
    accepted: str | None = None
    declined: str | None = None


@dataclass
class Preset:
    count: int | None = 1


@dataclass
class Note:
    text: str | None = None


def new():
    return Saga("s", input=Order)


def asked(saga, timeout=MINUTE, kind=Reply):
    return saga.wait_for_first("reply", kind, timeout=timeout, on_timeout="continue")


def sleeps(*conditions):
    def build(saga):
        for number, when in enumerate(conditions):
            saga.sleep(f"nap{number}", LONG, when=when(saga.input))

    return build


def after_reply(timeout, *conditions):
    def build(saga):
        reply = asked(saga, timeout)
        sleeps(*(lambda _, when=when: when(reply) for when in conditions))(saga)

    return build


def parallel(saga):
    saga.sleep("left", LONG)
    saga.sleep("right", LONG, after=())


def joined(saga):
    parallel(saga)
    saga.pivot("ship", work(Job()))
    saga.sleep("last", 20 * MINUTE)


def chained(saga):
    first = saga.read_only("first", echo(saga.input), when=saga.input.rush)
    saga.sleep("a", LONG, when=is_set(first.response))
    saga.sleep("b", LONG, when=not_(saga.input.rush))


def many_choices(saga):
    """Each of 2 ** 20 combinations of conditions is a path of its own."""
    tests = [saga.read_only(f"read{n}", echo(saga.input)).response.rush for n in range(20)]
    for number, when in enumerate([*tests, *map(not_, tests)]):
        saga.sleep(f"nap{number}", 4 * MINUTE, when=when)


FITS = {
    "just under": lambda saga: saga.sleep("a", timedelta(hours=1, milliseconds=-1)),
    "parallel": parallel,
    "negation": sleeps(lambda order: order.rush, lambda order: not_(order.rush)),
    "truth": sleeps(lambda order: is_set(order.rush), lambda order: not_(order.rush)),
    "values": sleeps(*(lambda order, size=size: is_one_of(order.size, size) for size in Size)),
    "parent": sleeps(lambda order: not_(is_set(order.extra)), lambda order: is_one_of(order.extra.name, "x")),
    "through a step": chained,
    "answers": after_reply(LONG, lambda r: is_set(r.response.accepted), lambda r: is_set(r.response.declined)),
    "answered": after_reply(LONG, lambda reply: not_(reply.timed_out)),
    "plain wait": lambda saga: (saga.wait_for("a", Decision), saga.sleep("b", LONG)),
}
OVERRUNS = {
    "equal": lambda saga: saga.sleep("a", timedelta(hours=1)),
    "sum": sleeps(lambda _: None, lambda _: None),
    "joined": joined,
    "independent": sleeps(lambda order: order.rush, lambda order: is_set(order.extra)),
    "overlap": sleeps(
        lambda order: is_one_of(order.size, *Size), lambda order: not_(is_one_of(order.size, Size.SMALL))
    ),
    "wait": lambda saga: asked(saga, timedelta(hours=1)),
    "wait after a sleep": lambda saga: (saga.sleep("a", LONG), asked(saga, LONG)),
    "sleep after a timeout": after_reply(LONG, lambda reply: reply.timed_out),
    "sleep without an answer": after_reply(LONG, lambda reply: not_(is_set(reply.response.accepted), missing_ok=True)),
    "many choices": many_choices,
}


@pytest.mark.parametrize("build", FITS.values(), ids=FITS)
def test_timers_that_fit_the_timeout_are_accepted(build):
    build(saga := new())
    resolved = resolve(saga.definition())
    assert resolve(resolved) == resolved


@pytest.mark.parametrize("build", OVERRUNS.values(), ids=OVERRUNS)
def test_timers_beyond_the_timeout_are_refused_twice(build, monkeypatch):
    with pytest.raises(DefinitionError, match="timeout of 1:00:00 would expire first"):
        build(new())
    monkeypatch.setattr(builder, "check_timers", lambda *_: None)
    build(saga := new())
    with pytest.raises(InvalidDefinitionError, match="timeout of 1:00:00 would expire first"):
        resolve(saga.definition())


@pytest.mark.parametrize(
    ("build", "error"),
    [
        (lambda saga: saga.sleep("a", timedelta(0)), "must be positive"),
        (lambda saga: saga.sleep("a", -MINUTE), "must be positive"),
        (lambda saga: saga.sleep("a", timedelta(microseconds=999)), "at least 1 ms"),
        (lambda saga: saga.sleep("a", None), "at least 1 ms"),
        (lambda saga: saga.sleep("a", 5), "pass a timedelta"),
        (lambda saga: saga.sleep("a", timedelta.max), "too long|expire first"),
        (lambda saga: saga.sleep("a", saga.input.rush), "needs a field that is a timedelta"),
        (lambda saga: saga.sleep("a", MINUTE).response, "has no response"),
        (lambda saga: saga.wait_for("a", Decision).timed_out, "only a wait with on_timeout"),
        (lambda saga: saga.wait_for("a", Decision, on_timeout="continue"), "needs a timeout"),
        (lambda saga: saga.wait_for("a", Decision, on_timeout="skip"), '"fail" or "continue"'),
        (lambda saga: saga.wait_for_first("a", Decision), "has no answers"),
        (lambda saga: saga.wait_for_first("a", StringValue), "has no answers"),
        (lambda saga: saga.wait_for_first("a", Preset), "would count as an answer"),
        (lambda saga: saga.step("b", work(Job()), when=asked(saga).timed_out, after=()), "may not have run yet"),
    ],
)
def test_builder_refuses(build, error):
    with pytest.raises(DefinitionError, match=error):
        build(new())


def test_protobuf_message_without_a_oneof_has_its_optional_fields_as_answers():
    (saga := new()).wait_for_first("a", FieldOptions)
    assert resolve(saga.definition()).steps[0].signal.single_answer


@pytest.mark.parametrize(
    ("read", "when", "error"),
    [
        ("by", lambda _: None, "reply may time out"),
        ("by", lambda reply: reply.timed_out, "reply may time out"),
        ("by", lambda reply: not_(is_set(reply.response.declined), missing_ok=True), "reply may time out"),
        ("accepted", lambda reply: is_set(reply.response), "reply may get another answer"),
        ("accepted", lambda reply: is_set(reply.response.declined), r"when=is_set\(reply.response.accepted\)"),
        ("by", lambda reply: is_set(reply.response), ""),
        ("by", lambda reply: not_(reply.timed_out), ""),
        ("accepted", lambda reply: is_set(reply.response.accepted), ""),
        ("accepted", lambda reply: is_one_of(reply.response.accepted, ""), ""),
    ],
)
def test_default_never_stands_in_for_an_answer(read, when, error):
    reply = asked(saga := new())
    saga.step("use", work(Job(getattr(reply.response, read))), when=when(reply))
    if not error:
        resolve(saga.definition())
        return
    with pytest.raises(InvalidDefinitionError, match=error):
        resolve(saga.definition())


@pytest.mark.parametrize(
    ("output", "field", "is_refused"),
    [(Note, "text", False), (Value, "string_value", False), (Job, "name", True), (StringValue, "value", True)],
)
@pytest.mark.parametrize(("kind", "answer"), [(Reply, "accepted"), (Value, "string_value")])
def test_output_needs_a_field_that_can_be_absent(kind, answer, output, field, is_refused):
    saga = Saga("s", input=Order, output=output)
    saga.output(output)(**{field: getattr(asked(saga, kind=kind).response, answer)})
    if not is_refused:
        resolve(saga.definition())
        return
    with pytest.raises(InvalidDefinitionError, match="would look like an answer"):
        resolve(saga.definition())


def test_step_after_a_rollback_cannot_count_on_an_answer():
    reply = (saga := new()).wait_for_first("reply", Reply)
    saga.step("use", work(Job(reply.response.by)))
    saga.on_compensated("guarded", work(Job(reply.response.by)), when=is_set(reply.response))
    resolve(saga.definition())
    saga.on_compensated("unguarded", work(Job(reply.response.by)))
    with pytest.raises(InvalidDefinitionError, match=r"on_compensated\[1\].*may have no response"):
        resolve(saga.definition())


def from_json(*steps):
    asked(saga := new())
    named = [{"name": f"s{number}"} | step for number, step in enumerate(steps)]
    definition = ParseDict(
        {"name": "s", "input_type": saga.definition().input_type, "steps": named}, pb.SagaDefinition()
    )
    definition.descriptors.CopyFrom(saga.definition().descriptors)
    return resolve(definition)


REPLY = {"message_type": asked(new()).options.form.signal.message_type, "single_answer": True}
CONTINUES = {"signal": REPLY | {"timeout": "60s", "continue_on_timeout": True}}
NAP = {"sleep": "1.5s"}


def test_json_definition_is_explained_and_stored_with_the_kind_wait():
    resolved = from_json(CONTINUES, NAP | {"when": {"timed_out": "s0"}})
    assert [step["kind"] for step in MessageToDict(resolved)["steps"]] == ["STEP_KIND_WAIT"] * 2
    assert [sentence for step in explain(resolved).steps for sentence in step.flow] == [
        (
            f"waits for the signal {REPLY['message_type']} with exactly one answer;"
            " after 60 s the saga continues without it"
        ),
        "only if s0 timed out; else it is skipped, and fields that read it stay empty",
        "sleeps for 1500 ms",
    ]


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([{"sleep": "0s"}], "0 s is out of range"),
        ([{"sleep": "-1s"}], "out of range"),
        ([{"sleep": "0.0005s"}], "out of range"),
        ([NAP | {"best_effort": True}], "not allowed with `sleep`"),
        ([NAP | {"signal": REPLY}], "not allowed with `sleep`"),
        ([NAP | {"kind": "STEP_KIND_PIVOT"}], "only allowed on a step of kind READ_ONLY"),
        ([{"kind": "STEP_KIND_WAIT", "signal": {"message_type": REPLY["message_type"]}}], "only registration sets"),
        ([{"signal": REPLY | {"continue_on_timeout": True}}], "required with continue_on_timeout"),
        ([{"signal": REPLY}, NAP | {"when": {"timed_out": "s0"}}], "not a step with continue_on_timeout"),
        ([CONTINUES, NAP | {"when": {"timed_out": "s0", "present": True}}], "not allowed with timed_out"),
        ([CONTINUES, NAP | {"when": {"timed_out": "s0"}, "after_none": True}], "may not have run yet"),
        ([NAP, NAP | {"when": {"step_response": {"step": "s0"}, "present": True}}], "has no response"),
    ],
)
def test_registration_refuses(steps, error):
    with pytest.raises(InvalidDefinitionError, match=re.escape(error)):
        from_json(*steps)
