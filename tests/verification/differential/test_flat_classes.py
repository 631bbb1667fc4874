"""A flat dataclass takes a shorter path through its codec, which must give the results of the general one."""

import dataclasses

import pytest

from amends._payloads import Reading, codec_of
from amends.errors import WrongMessageError
from tests.verification.differential.annotations import IMPORTS, SCALARS

NAMES = {}
exec(IMPORTS, NAMES)  # noqa: S102 - the samples are Python source


def evaluate(source):
    return eval(source, NAMES)  # noqa: S307 - the samples are Python source


def results(codec, instance):
    message = codec.encode(instance)
    return message.SerializeToString(deterministic=True), repr(codec.decode(message, Reading.ACTION))


@pytest.mark.parametrize("hint", SCALARS.values(), ids=SCALARS)
def test_both_paths_give_the_same_bytes_and_objects(hint, monkeypatch):
    annotation = evaluate(hint.text)
    cls = dataclasses.make_dataclass("Flat", [("value", annotation), ("note", str | None, "")])
    codec = codec_of(cls)
    instances = [cls(evaluate(value.source), note) for value in hint.values for note in ("", "a", None)]

    short = [results(codec, instance) for instance in instances]
    monkeypatch.setattr(codec, "_is_plain", False)
    monkeypatch.setattr(codec, "_is_flat", False)

    assert short == [results(codec, instance) for instance in instances]


def test_a_wrong_value_is_reported_with_its_field():
    cls = dataclasses.make_dataclass("Line", [("sku", str), ("quantity", int)])

    with pytest.raises(WrongMessageError, match=r"Line\.quantity: expected int, got str"):
        codec_of(cls).encode(cls("tea", "two"))
