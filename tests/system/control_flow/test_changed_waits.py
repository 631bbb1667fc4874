"""`amends check --against` warns of every difference in what the sender of a signal relies on."""

import asyncio
import sys
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from typing import Annotated, Literal

import pytest
from google.protobuf.wrappers_pb2 import BytesValue, StringValue
from pydantic import BaseModel, Field
from typer.testing import CliRunner

import amends
from amends import Saga, Service, is_one_of, is_set, not_
from amends.cli.app import app
from amends.errors import InvalidRequestError
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.definitions.validation.registration import resolve
from amends_coordinator.definitions.versions.signal_changes import signal_changes
from tests.system.control_flow.workshop import Decision, Job, Order, log, with_workshop, work, workshop

MINUTE = timedelta(minutes=1)
NOTE = ("note", str | None, None)


@dataclass
class Event:
    status: str
    note: str | None = None


class Short(BaseModel):
    status: Annotated[str, Field(max_length=4)]


class Long(BaseModel):
    status: Annotated[str, Field(max_length=40)]


def event(*fields):
    return make_dataclass("Edited", fields)


def is_paid(signal):
    return is_one_of(signal.status, "paid")


def checkout(kind=Event, *, name="payment", form="wait_for", before=None, then=None, saga_options=(), **options):
    saga = Saga("checkout", input=Order, **dict(saga_options))
    if before:
        before(saga)
    if options.pop("if_rush", False):
        options["when"] = saga.input.rush
    payment = getattr(saga, form)(name, kind, **options)
    saga.retriable("ship", work(Job("ship")), when=then(payment.response) if then else None)
    return saga


def parent(how="action", *, step="pay", if_rush=False, **options):
    child = Saga("child", input=Job)
    child.wait_for("payment", Event, **options)
    saga = Saga("checkout", input=Order)
    if how == "fan-out":
        saga.for_each(step, saga.input.jobs, child, kind="read_only")
    elif how == "undo":
        saga.step(step, work(Job("a")), compensation=child(Job("a")))
    else:
        saga.read_only(step, child(Job("a")), when=saga.input.rush if if_rush else None)
    return saga


def changes(old, new):
    return list(signal_changes(resolve(old.definition()), resolve(new.definition())))


@pytest.mark.parametrize(
    ("old", "new", "difference"),
    [
        ({}, {"until": is_paid}, "until="),
        ({"until": is_paid}, {"until": lambda signal: not_(is_paid(signal))}, "until="),
        ({}, {"rejected_if": is_paid}, "rejected_if="),
        ({}, {"timeout": MINUTE}, "timeout="),
        ({}, {"saga_options": {"timeout": MINUTE}}, "timeout="),
        ({"timeout": MINUTE}, {"timeout": MINUTE, "on_timeout": "continue"}, "on_timeout="),
        ({}, {"best_effort": True}, "best_effort="),
        ({}, {"if_rush": True}, "when="),
        ({}, {"saga_options": {"built_by": Service("flow.Builder")}}, "built_by="),
        ({}, {"form": "wait_for_first"}, "the answers of wait_for_first"),
        ({}, {"before": lambda saga: saga.pivot("hold", work(Job("a")))}, "its side of the point of no return"),
        ({}, {"then": is_paid}, "the when= of steps that read it"),
        ({"then": is_paid}, {"then": lambda signal: is_set(signal.note)}, "the when= of steps that read it"),
        (
            {"kind": StringValue},
            {"kind": BytesValue},
            "its type, from google.protobuf.StringValue to google.protobuf.BytesValue",
        ),
    ],
)
def test_changed_option_is_named_in_both_directions(old, new, difference):
    assert changes(checkout(**old), checkout(**new)) == [f"changes the wait payment ({difference})"]
    assert len(changes(checkout(**new), checkout(**old))) == 1


@pytest.mark.parametrize(
    ("old", "new", "signal"),
    [
        (Event, event(("status", int), NOTE), {"status": 1}),
        (Event, event(("state", str), NOTE), {"state": "paid"}),
        (Event, event(("note", str | None)), {"note": "a"}),
        (Event, event(("status", str | None)), {"status": None}),
        (event(("status", Literal["paid"])), event(("status", Literal["paid", "held"])), {"status": "held"}),
        (Short, Long, {"status": "succeeded"}),
    ],
    ids=["retyped", "renamed", "removed", "nullable", "new value", "looser constraint"],
)
@with_workshop
async def test_field_that_an_older_saga_refuses_is_named(rehearsal, old, new, signal):
    old_saga = checkout(old)
    new_saga = checkout(new)
    (change,) = changes(old_saga, new_saga)
    assert ".status" in change

    handle = await rehearsal.client.start(old_saga, Order())
    await rehearsal.client.start(new_saga, Order())  # The coordinator then accepts the new class's name.
    with pytest.raises(InvalidRequestError, match=r"\.status"):
        await handle.signal("payment", new(**signal))

    await handle.signal("payment", old(status="paid"))
    assert isinstance(await handle.wait(), amends.Committed)


@with_workshop
async def test_answer_that_an_older_saga_refuses_gets_a_warning(rehearsal):
    old_class = event(("paid", str | None, None))
    new_class = event(("paid", str | None, None), ("expired", str | None, None))
    old, new = (checkout(kind, form="wait_for_first") for kind in (old_class, new_class))
    assert changes(old, new) == ["changes the wait payment (the answers of wait_for_first)"]

    handle = await rehearsal.client.start(old, Order())
    with pytest.raises(InvalidRequestError, match="set exactly one of paid"):
        await handle.signal("payment", new_class(expired="today"))

    await handle.signal("payment", new_class(paid="today"))
    assert isinstance(await handle.wait(), amends.Committed)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ([("status", str, "paid")], [("status", str, "pending")]),
        ([("status", str, "paid")], [("status", str)]),
        ([("status", str)], [("status", Literal["paid"])]),
        ([("status", str)], []),
    ],
    ids=["other default", "no default", "fewer values", "required field"],
)
def test_changed_field_is_named_in_both_directions(one, other):
    sagas = [checkout(event(("order", str), *fields)) for fields in (one, other)]
    assert changes(*sagas) == changes(*reversed(sagas)) == ["changes the wait payment (Edited.status)"]


def test_renumbered_protobuf_field_is_named():
    def version(number):
        definition = pb.SagaDefinition(name="checkout", input_type="hooks.Event")
        definition.steps.add(name="payment").signal.message_type = "hooks.Event"
        file = definition.descriptors.file.add(name="hooks.proto", package="hooks", syntax="proto3")
        file.message_type.add(name="Event").field.add(name="id", number=number, type="TYPE_STRING", label=1)
        return resolve(definition)

    (change,) = signal_changes(version(1), version(2))
    assert "has number 2 here and 1 there" in change


@pytest.mark.parametrize(
    ("old", "new", "dropped", "added"),
    [
        (checkout, lambda: checkout(name="paid"), "payment", "paid"),
        (checkout, parent, "payment", "~pay/payment"),
        (parent, checkout, "~pay/payment", "payment"),
        (parent, lambda: parent(step="collect"), "~pay/payment", "~collect/payment"),
        (parent, lambda: parent("fan-out"), "~pay/payment", "~pay.N/payment"),
        (parent, lambda: parent("undo"), "~pay/payment", "~pay-undo/payment"),
    ],
)
def test_wait_with_another_address_is_dropped_and_added(old, new, dropped, added):
    assert changes(old(), new()) == [f"drops the wait {dropped}", f"adds the wait {added}"]


def test_parent_is_compared_for_the_children_that_it_has_yet_to_start():
    assert changes(parent(), parent(until=is_paid, if_rush=True)) == ["changes the wait ~pay/payment (until=, when=)"]


@pytest.mark.parametrize(
    "edit",
    [
        {"kind": event(("status", str), NOTE)},
        {"kind": event(("status", str), NOTE, ("count", int, 0))},
        {"kind": event(("status", str))},
        {"before": lambda saga: saga.step("hold", work(Job("hold")))},
    ],
    ids=["renamed class", "added default", "removed default", "added step"],
)
def test_edit_that_no_sender_notices_gets_no_warning(edit):
    assert changes(checkout(until=is_paid), checkout(until=is_paid, **edit)) == []


@pytest.mark.parametrize("keeps_old_sender", [False, True])
@with_workshop
async def test_sender_that_branches_on_the_version_ships_no_unpaid_order(rehearsal, keeps_old_sender):
    client = rehearsal.client
    old = await client.start(checkout(timeout=MINUTE), Order())
    new = await client.start(checkout(timeout=MINUTE, until=is_paid), Order())
    old_version = resolve(checkout(timeout=MINUTE).definition()).version

    for handle in (old, new):
        saga = await client.get(handle.saga_id)
        if not (keeps_old_sender and saga.definition_version == old_version):
            await client.signal(handle.saga_id, "payment", Event("pending"))
        await handle.wait()

    assert log.done == ([] if keeps_old_sender else ["ship"])


RELEASE = """
from amends import Saga
from tests.system.control_flow.workshop import Decision, Job, Order, work, workshop

saga = Saga("checkout", input=Order)
saga.wait_for("payment", Decision, until=lambda decision: decision.approved)
saga.retriable("ship", work(Job("ship")))
"""


@pytest.mark.provokes("changed-wait")
async def test_check_warns_until_the_older_sagas_have_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    url = f"sqlite:///{tmp_path}/ledger.db"
    release = tmp_path / "release.py"
    release.write_text(RELEASE)

    async def check(*options):
        arguments = ["check", str(release), "--against", url, *options]
        return await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)

    async with amends.embedded(url, services=[workshop]) as client:
        old = await client.start(checkout(Decision), Order())
        await client.start(checkout(Decision, until=lambda decision: decision.approved), Order())
        version = (await old.get()).definition_version

        warned = await check()
        assert f"version {version} of checkout, this one changes the wait payment (until=)" in warned.output
        assert warned.output.endswith("Follow the warnings above before you deploy.\n")
        assert warned.exit_code == 0
        assert (await check("--strict")).exit_code == 1

        await old.signal("payment", Decision(approved=True))
        await old.wait()
        assert (await check("--strict")).exit_code == 0
