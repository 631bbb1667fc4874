"""A saga survives edits of its payload classes, and a repeated request never runs twice."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, Field, create_model, field_validator, model_validator

from amends import Saga, Service, errors
from amends._client.start_requests import StoredStart, start_request
from amends._payloads import Reading, from_message, message_class, to_message
from amends._protocol.payloads.marks import attach, table_in_any
from amends.testing import Rehearsal, run
from amends.v1 import code_changes_pb2
from tests.support.definitions.recording import Cli, Grpcurl, RecordingService, numbers

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

MINUTE = timedelta(minutes=1)


def release(name, *fields, **members):
    """Return a dataclass in a module of its own."""
    cls = make_dataclass(name, fields, namespace=members)
    cls.__module__ = f"release{next(numbers)}"
    return cls


def read_as(cls, value):
    data = to_message(type(value), value).SerializeToString()
    return from_message(cls, message_class(cls).FromString(data), Reading.ACTION)


def waiting(input_class, signal_class, name="order"):
    saga = Saga(name, input=input_class)
    saga.wait_for("approval", signal_class, timeout=MINUTE)
    return saga


def rehearse(scenario, *services):
    async def main():
        async with Rehearsal({"recorder": services} if services else {}) as rehearsal:
            await scenario(rehearsal)

    run(main)


@dataclass(frozen=True)
class Wrapping:
    colour: str | None = "red"


ADDED = {
    "string": (str, {"default": "EUR"}, "JPY"),
    "zero": (int, {"default": 0}, 1),
    "none": (str | None, {"default": None}, ""),
    "not none": (str | None, {"default": "EUR"}, None),
    "empty": (list[str], {"default_factory": list}, ["gift"]),
    "not empty": (tuple[str, ...], {"default": ("gift",)}, ()),
    "map": (dict[str, int], {"default_factory": lambda: {"a": 1}}, {"b": 1}),
    "class": (Wrapping, {"default": Wrapping()}, Wrapping(None)),
    "redacted": (str, {"default": "none", "repr": False}, "secret"),
}


@pytest.fixture(params=[*ADDED, "nested", "model"])
def edit(request):
    """A value, its equal in an edited and renamed class, and two values that differ from it."""
    hint, options, other = ADDED.get(request.param, ADDED["string"])
    old = release("Order", ("amount", int))
    new = release("Purchase", ("amount", int), ("more", hint, field(**options)), __amends_stable__=True)
    if request.param == "model":
        new = create_model(f"Model{next(numbers)}", amount=(int, ...), more=(str, "EUR"))
        return old(5), new(amount=5, more="EUR"), [new(amount=6), new(amount=5, more=other)]
    if request.param == "nested":
        cart = release("Cart", ("lines", dict[str, old]))
        basket = release("Basket", ("lines", dict[str, new]))
        return cart({"a": old(5)}), basket({"a": new(5)}), [basket({"a": new(6)}), basket({"a": new(5, other)})]
    return old(5), new(5), [new(6), new(5, other)]


def test_a_repeated_start_or_signal_is_recognised_and_a_different_one_is_refused(edit):
    first, same, different = edit
    old = waiting(type(first), type(first))
    new = waiting(type(same), type(same))

    async def scenario(rehearsal):
        client = rehearsal.client
        await client.start(old, first, saga_id="s")
        await client.signal("s", "approval", first)
        await client.signal("s", "approval", same)
        for saga in ("order", new):
            await client.start(saga, same, saga_id="s")
            row = StoredStart.encode(saga, start_request(saga, same, "s", None, None))
            await client.start_stored(StoredStart(row), MINUTE)
            for each in different:
                with pytest.raises(errors.SagaIdInUseError, match="Another id would run the steps again"):
                    await client.start(saga, each, saga_id="s")
                with pytest.raises(errors.SignalConflictError):
                    await client.signal("s", "approval", each)

    rehearse(scenario)


def test_a_reverted_release_repeats_a_start_and_a_signal(edit):
    same, first, different = edit
    old = waiting(type(same), type(same))
    new = waiting(type(first), type(first))

    async def scenario(rehearsal):
        client = rehearsal.client
        await client.start(new, first, saga_id="s")
        await client.start(old, same, saga_id="s")
        await client.signal("s", "approval", first)
        await client.signal("s", "approval", same)
        await client.start(new, different[1], saga_id="other")
        with pytest.raises(errors.SagaIdInUseError):
            await client.start(old, same, saga_id="other")

    rehearse(scenario)


def payloads_around_a_removal(case):
    """Return a payload of the old class, its equivalent in the new class, and a different one."""
    hint, options, value = ADDED.get(case, (str, {}, "JPY"))
    added = [("note", str, "")] if case == "replaced" else []
    old = release("Order", ("amount", int), ("more", hint, field(**options)))
    new = release("Order", ("amount", int), *added, __amends_removed__=("more",))

    first = old(5, value)
    same = new(5)
    different = new(6)
    if case != "nested":
        return first, same, different

    old_cart = release("Cart", ("lines", list[old]))
    new_cart = release("Cart", ("lines", list[new]))
    return old_cart([first, first]), new_cart([same, same]), new_cart([same, different])


@pytest.mark.parametrize("case", [*ADDED, "required", "nested", "replaced"])
def test_a_repeat_is_recognised_after_a_declared_removal(case):
    first, same, different = payloads_around_a_removal(case)
    old = type(first)
    new = type(same)

    recorder = RecordingService()
    edited = RecordingService()
    edited.service = Service(f"{recorder.service.name}Edited", barrier=False, aliases=[recorder.service.name])
    old_pay = recorder.step("pay", old, Wrapping, Wrapping(), undo=True)
    pay = edited.step("pay", new, Wrapping, undo=True)

    async def scenario(rehearsal):
        client = rehearsal.client
        await client.start(waiting(old, old), first, saga_id="s")
        await client.signal("s", "approval", first)
        await client.signal("s", "approval", same)
        with pytest.raises(errors.SignalConflictError):
            await client.signal("s", "approval", different)

        for saga in ("order", waiting(new, new)):
            await client.start(saga, same, saga_id="s")
            with pytest.raises(errors.SagaIdInUseError):
                await client.start(saga, different, saga_id="s")

        async with client.open(name="cart", saga_id="c") as cart:
            await cart.call("pay", old_pay(first))
            await cart.on_compensated("sorry", old_pay(first))
            if case != "replaced":  # A client cannot tell that edit from a rename when it reads the effect's report.
                async with cart.effect("local", compensation=old_pay(first)) as effect:
                    effect.done(first)
            cart.detach()

        async with client.open(name="cart", saga_id="c", resume=True) as cart:
            assert await cart.call("pay", pay(same)) == Wrapping()
            await cart.on_compensated("sorry", pay(same))
            async with cart.effect("local", compensation=pay(same)) as effect:
                if effect.recorded != same:
                    effect.done(same)
        assert recorder.calls == [("pay", first)]

    rehearse(scenario, recorder.service)


@pytest.mark.parametrize("sender", [Cli, Grpcurl])
def test_a_start_from_json_is_repeated_with_the_added_default(sender):
    old = release("Order", ("amount", int))
    new = release("Order", ("amount", int), ("currency", str, "EUR"))

    async def scenario(rehearsal):
        await rehearsal.client.start(waiting(old, old), old(5), saga_id="s")
        for text in ('{"amount": 5}', '{"amount": 5, "currency": "EUR"}'):
            assert not (await RecordingService().start(rehearsal, waiting(new, old), sender(text))).started

    rehearse(scenario)


def test_a_signal_of_another_class_needs_a_declaration_but_a_moved_one_does_not():
    approve, moved, reject = (release(name, ("by", str)) for name in ("Approve", "Approve", "Reject"))
    waiting(approve, reject, name="another")

    async def scenario(rehearsal):
        handle = await rehearsal.client.start(waiting(approve, approve), approve("a"))
        with pytest.raises(errors.InvalidRequestError, match="waits for "):
            await handle.signal("approval", reject("b"))
        await handle.signal("approval", moved("b"))
        assert await handle.step_response("approval", moved) == moved("b")

    rehearse(scenario)


def test_an_output_is_read_as_its_renamed_class_but_not_as_an_unrelated_one():
    old = release("Receipt", ("amount", int))
    new = release("Invoice", ("amount", int), ("currency", str, "EUR"))
    recorder = RecordingService()
    saga = Saga("order", input=old, output=old)
    saga.output(old)(amount=saga.pivot("pay", recorder.step("pay", old, old, old(5))(saga.input)).response.amount)

    async def scenario(rehearsal):
        client = rehearsal.client
        await client.run(saga, old(5), saga_id="s")
        assert await client.handle("order", "s", output=new).result() == new(5)
        for name, output in (("another", new), ("order", Wrapping)):
            with pytest.raises(errors.UnreadableAnswerError):
                await client.handle(name, "s", output=output).result()

    rehearse(scenario, recorder.service)


def test_a_renamed_member_of_a_union_keeps_its_stored_name():
    card = release("Card", ("token", str))
    renamed = release("CreditCard", ("token", str), __amends_name__="Card")
    old = release("Pay", ("by", card | int))
    new = release("Pay", ("by", renamed | int))
    assert read_as(new, old(card("t"))) == new(renamed("t"))
    assert read_as(old, new(renamed("t"))) == old(card("t"))


def strip(self):
    if not self.number.startswith("ORD-"):
        raise ValueError("no prefix")
    self.number = self.number[4:]


def strip_and_log(self):
    repr(self.amount)
    strip(self)


def limit(self):
    self.number = self.number.removeprefix("ORD-")
    if self.amount > 100:
        raise ValueError("too much")


def order(hook, version):
    return release("Order", ("number", str), ("amount", int), __post_init__=hook, __amends_version__=version)


@pytest.mark.parametrize(("before", "after"), [(None, None), (1, 1), (None, 1), (1, None), (3, 3)])
@pytest.mark.parametrize("number", ["7", "ORD-7"])
def test_an_edited_validator_of_the_same_version_leaves_a_value_as_it_is(before, after, number):
    assert read_as(order(strip_and_log, after), order(strip, before)(f"ORD-{number}", 5)).number == number


@pytest.mark.parametrize(("before", "after"), [(1, 2), (None, 2), (2, 1)])
def test_a_stricter_validator_of_another_version_applies(before, after):
    old = order(strip, before)
    new = order(limit, after)
    assert read_as(new, old("ORD-7", 5)).number == "7"
    with pytest.raises(errors.UnreadablePayloadError, match="too much"):
        read_as(new, old("ORD-7", 500))


class Lenient(BaseModel):
    number: str
    amount: int = 1
    email: str = "a@b"

    @field_validator("number")
    @classmethod
    def without_prefix(cls, value):
        if not value.startswith("ORD-"):
            raise ValueError("no prefix")
        return value[4:]


class Strict(Lenient):
    __amends_version__ = 1

    amount: int = Field(default=1, le=100)

    @field_validator("email")
    @classmethod
    def has_domain(cls, value):
        if "@" not in value:
            raise ValueError("no domain")
        return value


def test_constraints_and_validators_of_other_fields_apply_within_a_version():
    assert read_as(Strict, Lenient(number="ORD-7", amount=5)).number == "7"
    for name, value in (("amount", 500), ("email", "a")):
        with pytest.raises(errors.UnreadablePayloadError, match=name):
            read_as(Strict, Lenient(number="ORD-7", **{name: value}))


class Stripped(BaseModel):
    number: str = Field(pattern="^ORD-")
    amount: int = 1

    @model_validator(mode="after")
    def without_prefix(self):
        self.number = self.number[4:]
        return self


def test_added_constraint_applies_beside_a_model_validator_and_an_unchanged_one_does_not():
    class Limited(Stripped):
        amount: int = Field(default=1, le=100)

    assert read_as(Limited, Stripped(number="ORD-7", amount=5)).number == "7"
    with pytest.raises(errors.UnreadablePayloadError, match="amount: Input should be less than or equal to 100"):
        read_as(Limited, Stripped(number="ORD-7", amount=500))


def test_field_validator_of_the_sender_does_not_excuse_a_validator_of_the_whole_object():
    class Trimmed(BaseModel):
        number: Annotated[str, AfterValidator(str.strip)]
        amount: int

    class Limited(Trimmed):
        @model_validator(mode="after")
        def at_most_100(self):
            limit(self)
            return self

    for reader in (Limited, order(limit, None)):
        assert read_as(reader, Trimmed(number="7", amount=5)).amount == 5
        with pytest.raises(errors.UnreadablePayloadError, match="too much"):
            read_as(reader, Trimmed(number="7", amount=500))


def test_added_field_does_not_retry_a_validator_that_fails_on_its_own_result():
    def add_fee(self):
        if self.amount != 100:
            raise RuntimeError("the fee was added before")
        self.amount += 30

    old = release("Order", ("amount", int), __post_init__=add_fee)
    new = release("Order", ("amount", int), ("note", str, "none"), __post_init__=add_fee)

    assert vars(read_as(new, old(100))) == {"amount": 130, "note": "none"}


def test_the_constraints_of_an_added_field_do_not_run_the_validators_again():
    def strip(cls, number):
        if not number.startswith("ORD-"):
            raise ValueError("expected the prefix ORD-")
        return number.removeprefix("ORD-")

    def model(**added):
        validators = {"strip": field_validator("number")(strip)}
        return create_model(f"Model{next(numbers)}", __validators__=validators, number=(str, ...), **added)

    new = model(note=(str, Field("none", max_length=5)))
    assert read_as(new, model()(number="ORD-7")) == new(number="ORD-7")
    with pytest.raises(errors.UnreadablePayloadError, match="at most 5"):
        read_as(new, model(note=(str, ""))(number="ORD-7", note="too long"))


def test_a_version_does_not_excuse_a_sender_without_validators():
    plain = create_model("Plain", number=(str, ...), amount=(int, ...))
    with pytest.raises(errors.UnreadablePayloadError, match="too much"):
        read_as(order(limit, 1), plain(number="7", amount=500))


def test_the_descriptor_has_the_version():
    assert message_class(Strict).DESCRIPTOR.GetOptions().Extensions[code_changes_pb2.validator_version] == 1


@pytest.mark.parametrize(
    "cls",
    [
        *(order(strip, version) for version in (0, "1", True, 2**31)),
        release("Order", ("__amends_version__", int, 1)),
        release("Order", __amends_name__="shop.Order"),
        *(release("Order", ("amount", int), __amends_stable__=stable) for stable in ("amount", ("price",), 1)),
    ],
)
def test_an_invalid_declaration_is_refused(cls):
    with pytest.raises(errors.DefinitionError, match=r"Order\.__amends_"):
        message_class(cls)


def test_an_added_field_that_reorders_a_set_makes_no_difference():
    # With enough optional fields, some are serialized before the added one and some after it.
    optional = [(name, int | None, None) for name in "abcdefgh"]
    old, new = (make_dataclass(f"Tag{len(more)}", [*optional, *more], frozen=True) for more in ([], [("z", int, 1)]))

    async def scenario(rehearsal):
        for tag in (old, new):
            cls = release("Order", ("tags", set[tag]))
            tags = {tag(), *(tag(**{name: 1}) for name in "abcdefgh")}
            await rehearsal.client.start(waiting(cls, cls), cls(tags), saga_id="s")
        assert len([each async for each in rehearsal.client.list()]) == 1

    rehearse(scenario)


def test_a_purged_saga_is_recognised_by_the_hash_of_its_older_input():
    old = release("Order", ("amount", int))
    new = release("Order", ("amount", int), ("currency", str, "EUR"))

    async def scenario():
        async with Rehearsal({}, settings={"retention_s": 1}) as rehearsal:
            client = rehearsal.client
            await client.run(waiting(old, old), old(5), saga_id="s")
            await asyncio.sleep(600)
            assert (await client.run(waiting(new, old), new(5), saga_id="s")).purged
            with pytest.raises(errors.SagaIdInUseError):
                await client.start(waiting(new, old), new(5, "JPY"), saga_id="s")

    run(scenario)


def test_a_client_repeats_a_step_with_an_edited_class(edit):
    first, same, different = edit
    recorder = RecordingService()
    edited = RecordingService()
    old = recorder.step("pay", type(first), undo=True)
    new = edited.step("pay", type(same), undo=True)
    # One server cannot have two versions of a service, so the two share a former name instead.
    recorder.service.aliases = edited.service.aliases = (f"former.Service{next(numbers)}",)

    async def scenario(rehearsal):
        async with rehearsal.client.open("s", idle_timeout=MINUTE) as saga:
            await saga.call("pay", new(same))
            await saga.call("pay", old(first))
            await saga.call("again", old(first))
            await saga.call("again", new(same))
            await saga.call("again", new(same))
            for each in different:
                with pytest.raises(errors.StepNameInUseError):
                    await saga.call("again", new(each))
            await saga.commit()

    assert recorder.service.descriptor != edited.service.descriptor  # The derived descriptors keep the alias.
    recorder.service.aliases = edited.service.aliases = ()
    rehearse(scenario, recorder.service, edited.service)
    assert recorder.calls == [("pay", first)]
    assert edited.calls == [("pay", same)]


def test_a_value_that_is_passed_whole_keeps_a_field_that_its_definition_lacks(edit):
    first, _, (_, value) = edit
    old = type(first)
    new = type(value)
    recorder = RecordingService()
    old_quote, new_quote = (release("Quote", ("best", each), ("others", list[each])) for each in (old, new))
    saga = Saga("order", input=old)
    pay = recorder.step("pay", old)
    quote = saga.wait_for("quote", old_quote, timeout=MINUTE).response
    saga.pivot("best", pay(quote.best))
    saga.for_each("other", quote.others, pay, kind="retriable")
    worker = RecordingService()
    worker.service = Service(recorder.service.name, barrier=False)
    worker.step("pay", new)

    async def scenario(rehearsal):
        handle = await rehearsal.client.start(saga, first)
        await handle.signal("quote", new_quote(value, [value]))
        await handle.result()
        requests = {each.step: each.request for each in (await handle.get()).intents}
        for step in ("best", "other.0"):
            message = message_class(new).FromString(requests[step].value)
            attach(message, table_in_any(requests[step]))
            assert from_message(new, message, Reading.ACTION) == value

    rehearse(scenario, worker.service)
    assert worker.calls == [("pay", value)] * 2
