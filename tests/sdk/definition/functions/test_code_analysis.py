"""What the SDK concludes from the code of factories and validators."""

import functools
import json
import random
import re
from dataclasses import dataclass, field, fields, make_dataclass
from datetime import UTC, datetime
from uuid import NAMESPACE_URL, uuid5

import httpx
import pytest

from amends import DefinitionError, Saga, UnreadablePayloadError
from amends._definition.payloads import Reading, codec_of, from_message, message_class
from amends.v1.annotations_pb2 import PayloadField
from tests.sdk.definition.functions.recording import OtherClass, RecordingService, numbers, state

pytestmark = pytest.mark.unit

CONFIG = {"currency": "USD"}
LOOSE = {"EUR": 1000}
TIGHT = {"EUR": 100}
ANY_TEXT = re.compile(r".*")
LETTERS = re.compile(r"[a-z]*")


class Unconfigured:
    def __getattr__(self, name):
        raise RuntimeError("settings are not configured")

    __class__ = property(lambda self: self.wrapped)


settings = Unconfigured()


def with_hook(hook):
    declared = [("amount", int), ("text", str, ""), ("tags", list[str], field(default_factory=list))]
    return make_dataclass(f"Hooked{next(numbers)}", declared, namespace={"__post_init__": hook})


@pytest.mark.parametrize(
    ("factory", "kind"),
    [
        (lambda: json.loads('"EUR"'), PayloadField.DEFAULT_VALUE),
        (functools.cache(lambda: "EUR"), PayloadField.DEFAULT_VALUE),
        (lambda: CONFIG["currency"], PayloadField.DEFAULT_PRIVATE),
        (lambda: settings.CURRENCY, PayloadField.DEFAULT_PRIVATE),
        (lambda: settings.tenant, PayloadField.DEFAULT_COMPUTED),
    ],
)
def test_only_a_constant_default_is_stored(factory, kind):
    cls = make_dataclass(f"Defaulted{next(numbers)}", [("text", str, field(default_factory=factory))])
    assert codec_of(cls).fields["text"].rule.default_kind == kind


def checks_settings(self):
    if self.amount > settings.LIMIT:
        raise ValueError


def checks_duplicates(self):
    seen = set()
    for tag in self.tags:
        if tag in seen:
            raise ValueError
        seen.add(tag)


def sets_all_but_one(self):
    for each in fields(self):
        if each.name != "tags":
            setattr(self, each.name, getattr(self, each.name))


@pytest.mark.parametrize(
    ("hook", "changed"),
    [(checks_settings, []), (checks_duplicates, []), (sets_all_but_one, ["amount", "tags", "text"])],
)
def test_changed_fields(hook, changed):
    assert codec_of(with_hook(hook)).changed_fields == changed


def derives_id(self):
    if datetime.now(UTC).year > 2000:
        self.text = uuid5(NAMESPACE_URL, next(iter(self.tags), "")).hex


def draws_id(self):
    self.text = self.text or "".join(random.choice("abcdefgh") for _ in range(20))


def test_only_an_id_that_differs_is_refused_in_a_definition():
    recorder = RecordingService()
    derived = with_hook(derives_id)
    drawn = with_hook(draws_id)
    first = recorder.step("first", derived)
    second = recorder.step("second", drawn)
    saga = Saga("ids", input=drawn)
    saga.read_only("first", first(derived(1)))
    with pytest.raises(DefinitionError, match=r"Hooked\d+\.text is computed"):
        saga.read_only("second", second(drawn(saga.input.amount)))


def limited(limits, pattern, *, multiplies=False):
    return with_hook(_product(limits, pattern) if multiplies else _sum(limits, pattern))


def _sum(LIMITS, PATTERN):  # noqa: N803 - they stand for a module's constants
    def hook(self):
        if self.amount + 3 > LIMITS["EUR"] or not PATTERN.fullmatch(self.text):
            raise ValueError("invalid")

    return hook


def _product(LIMITS, PATTERN):  # noqa: N803 - as above
    def hook(self):
        if self.amount * 3 > LIMITS["EUR"] or not PATTERN.fullmatch(self.text):
            raise ValueError("invalid")

    return hook


@pytest.mark.parametrize(
    "newer", [limited(TIGHT, ANY_TEXT), limited(LOOSE, LETTERS), limited(LOOSE, ANY_TEXT, multiplies=True)]
)
def test_action_notices_that_its_validator_is_stricter(newer):
    message = message_class(newer).FromString(OtherClass(limited(LOOSE, ANY_TEXT)(500, "1")).data)
    with pytest.raises(UnreadablePayloadError, match="invalid"):
        from_message(newer, message, Reading.ACTION)


def test_outage_inside_a_validator_is_retried():
    outages = [httpx.ConnectError("down")]

    def asks_service(self):
        if outages:
            raise outages.pop()

    recorder = RecordingService()
    cls = with_hook(asks_service)
    plain = make_dataclass("Amount", [("amount", int)])
    saga = Saga("outage", input=plain)
    saga.pivot("pay", recorder.step("pay", cls).bind(cls)(amount=saga.input.amount))
    assert state(recorder.play(saga, plain(1))) == "COMMITTED"
    assert outages == []


def test_setter_of_a_field_counts_as_a_validator():
    class Upper:
        def __get__(self, instance, owner):
            return "" if instance is None else instance.stored

        def __set__(self, instance, value):
            instance.stored = value.upper()

    @dataclass
    class Money:
        currency: str = Upper()

    assert codec_of(Money).changed_fields == ["currency"]
    assert from_message(Money, codec_of(Money).encode(Money("eur"))) == Money("EUR")
