"""The payload of a Python class is shown as Python values, and stays text."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from google.protobuf import any_pb2
from google.protobuf.descriptor_pool import DescriptorPool

from amends._payloads import to_message
from amends.cli.operator import python_text
from amends.cli.operator.payloads import payload_text
from amends.cli.operator.python_text import one_line


@dataclass
class Seat:
    row_number: int


AS_REPR = [
    (int, 2**62),
    (int, 0),
    (bool, False),
    (str, "69"),
    (str, "a,\n  \x1b[31m\u202e"),
    (bytes, b"\xff"),
    (str | None, None),
    (int | str, 7),
    (Decimal, Decimal("1.50")),
    (list[int], []),
    (list[list[int | None]], [[1, None], []]),
    (list[Seat], [Seat(number) for number in range(9)]),
    (tuple[int, str], (1, "a")),
    (dict[int, Seat], {1: Seat(2)}),
    (dict[str, Any], {"a": [1, None, 2**60]}),
]
CASES = [
    *((annotation, value, repr(value)) for annotation, value in AS_REPR),
    (date, date(2026, 3, 4), "'2026-03-04'"),
    (datetime, datetime(2026, 3, 4, tzinfo=UTC), "'2026-03-04T00:00:00Z'"),
    (timedelta, timedelta(minutes=1), "'60s'"),
]


@pytest.mark.parametrize("number", range(len(CASES)))
def test_an_argument_reads_as_python(number):
    annotation, value, expected = CASES[number]
    arguments = make_dataclass(f"ShownArguments{number}", [("some_value", annotation)])
    message = to_message(arguments, arguments(value), "the request")
    payload = any_pb2.Any()
    payload.Pack(message)

    text = payload_text(payload, message.DESCRIPTOR.file.pool, as_arguments=True)

    assert one_line(text) == f"some_value={expected}"


def test_a_payload_of_an_unknown_type_keeps_its_type_and_its_bytes():
    text = payload_text(any_pb2.Any(type_url="a/b.C", value=b"x"), DescriptorPool())

    assert one_line(text) == '{"@type": "a/b.C", "base64": "eA=="}'


def test_a_long_collection_is_formatted_only_as_far_as_it_is_shown(monkeypatch):
    arguments = make_dataclass("LongArguments", [("rows", list[dict[int, Seat]])])
    rows = [{number: Seat(number) for number in range(20)} for _ in range(20)]
    message = to_message(arguments, arguments(rows), "the request")
    whole = python_text.python_text(message)

    monkeypatch.setattr(python_text, "MAX_ITEMS_CHARS", 200)
    text = python_text.python_text(message)

    assert text[:201] == whole[:201]
    assert text.count("Seat(") < 20
