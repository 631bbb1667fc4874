"""The coordinator detaches the marks of a payload with many objects once, however often a saga is read."""

from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from amends._payloads import to_message
from amends._protocol.payloads.marks import attach
from amends_coordinator.definitions.payloads import wire

pytestmark = pytest.mark.unit


@dataclass
class Row:
    name: str
    note: str | None = None


@dataclass
class Sheet:
    rows: list[Row]


@pytest.mark.parametrize(("row_count", "walk_count"), [(3, 6), (wire.MIN_CACHED_OBJECTS, 2)])
def test_only_a_payload_with_many_objects_is_cached(monkeypatch, row_count, walk_count):
    detach = Mock(wraps=wire.detach)
    monkeypatch.setattr(wire, "detach", detach)
    messages = [to_message(Sheet, Sheet([Row("a", note)] * row_count)) for note in (None, "b")]

    for message in messages * 3:
        marked = message.SerializeToString(deterministic=True)
        value, table = wire.detached(marked, message.DESCRIPTOR)
        restored = message.FromString(value)
        attach(restored, table)
        assert restored.SerializeToString(deterministic=True) == marked

    assert detach.call_count == walk_count
