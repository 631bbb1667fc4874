"""A `HISTORY_MISMATCH` names the fields of a request that differ, and none of their values."""

import math
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, datetime

import pytest

from amends import RunningSaga
from amends._client.arguments import pack
from amends._functions.runs.request_diff import describe_difference
from amends._payloads import to_message
from amends.v1.saga_service_pb2 import Suspension
from tests.sdk.functions.shop import SECOND, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@dataclass
class Line:
    sku: str
    count: int = 1


@dataclass
class Cart:
    owner: str = "ann"
    first: Line | None = None
    lines: list[Line] = field(default_factory=list)
    by_token: dict[str, Line] = field(default_factory=dict)
    tags: list[str] | None = None
    choice: Line | int = 0
    grid: list[list[int]] = field(default_factory=list)
    time: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    weight: float = math.nan


CART = Cart(first=Line("a"), lines=[Line("a"), Line("b")], by_token={"key": Line("a")}, choice=Line("a"), grid=[[1]])


def difference(old, new):
    messages = [to_message(type(value), value, "the request") for value in (old, new)]
    return describe_difference(messages[1].DESCRIPTOR, *(pack(message, "request").value for message in messages))


@pytest.mark.parametrize(
    ("changes", "fields"),
    [
        ({"owner": "secret"}, "owner"),
        ({"owner": ""}, "owner"),
        ({"first": Line("secret", 2)}, "first.count, first.sku"),
        ({"first": None}, "first"),
        ({"lines": [Line("secret"), Line("secret")]}, "lines.sku"),
        ({"lines": [Line("a")]}, "lines"),
        ({"by_token": {"secret": Line("a")}}, "by_token"),
        ({"by_token": {"key": Line("secret")}}, "by_token.sku"),
        ({"tags": []}, "tags"),
        ({"choice": 7}, "choice"),
        ({"choice": Line("secret")}, "choice.sku"),
        ({"grid": [[2]]}, "grid"),
        ({"time": datetime(2031, 1, 1, tzinfo=UTC)}, "time"),
    ],
)
def test_only_the_changed_fields_of_a_dataclass_are_named(changes, fields):
    assert difference(CART, replace(CART, **changes)) == f" (it differs in {fields})"


def test_nested_fields_of_a_protobuf_message_are_named():
    old = Suspension(outcome_count=1, waits=[{"step": "a", "timeout": {"seconds": 1}}])
    new = Suspension(waits=[{"step": "a", "timeout": {"seconds": 2}}])
    assert difference(old, new) == " (it differs in outcome_count, waits.timeout)"


def test_an_added_field_is_named_only_if_it_differs_from_its_default():
    old = make_dataclass("Note", [("text", str)])
    new = make_dataclass("Note", [("text", str), ("copies", int, 1)])
    assert difference(old("a"), new("b")) == " (it differs in text)"
    assert difference(old("a"), new("a", 2)) == " (it differs in copies)"
    assert difference(new("a", 2), old("a")) == " (it differs in a removed field of Note)"


@on_virtual_time
async def test_the_failed_run_names_the_parameters_of_a_step(shop, caplog):
    names = iter(["first xq7Zk2pw", "second xq7Zk2pw"])

    @shop.service.step
    async def ship(city: str, item: Item, count: int) -> None:
        shop.log.append(city)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        name = next(names)
        await saga.call(ship(name, Item(name), 1), compensation=False)
        await saga.sleep("nap", 10 * SECOND)

    letter = str(await shop.dead_letter(flow))
    for text in (letter, caplog.text):
        assert "has another request than in the history (it differs in city, item.name)" in text
        assert "xq7Zk2pw" not in text


@on_virtual_time
async def test_a_step_of_another_kind_names_both_kinds(shop):
    runs = []

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        runs.append(saga)
        if len(runs) == 1:
            await saga.sleep("nap", 10 * SECOND)
        await saga.call("nap", shop.do("a"))

    assert "is a call, but the history has a sleep" in str(await shop.dead_letter(flow))
