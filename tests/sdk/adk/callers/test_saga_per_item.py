"""A custom agent that runs a sequence for each item gets each saga once, or an error, wherever it stops."""

from itertools import count
from uuid import uuid4

import pytest

from amends import AmendsError
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, agent, effects, with_chat, work
from tests.sdk.adk.parents import charge, custom, finish, step

pytestmark = pytest.mark.slow
ITEMS = ["x", "y", "z"]
DATABASE = set()


@pytest.fixture(autouse=True)
def empty_database():
    DATABASE.clear()


def by_index(state, body):
    for number in range(state.get("next", 0), 3):
        yield from ({"item": ITEMS[number]}, *body(number), {"next": number + 1})


def by_assignment(state, body):
    for number in range(state.get("next", 0), 3):
        state["item"] = ITEMS[number]
        yield from (*body(number), {"next": number + 1})


def by_index_alone(state, body):
    for number in range(state.get("next", 0), 3):
        yield from (*body(number), {"next": number + 1})


def by_done_list(state, body):
    for number in (number for number in range(3) if ITEMS[number] not in state.get("done", [])):
        yield from ({"item": ITEMS[number]}, *body(number), {"done": ITEMS[: number + 1]})


def by_queue_alone(state, body):
    while queue := state["queue"]:
        yield from (*body(3 - len(queue)), {"queue": queue[1:]})


def by_database(state, body):
    for number in (number for number in range(3) if ITEMS[number] not in DATABASE):
        yield from ({"item": ITEMS[number]}, *body(number))
        DATABASE.add(ITEMS[number])


def from_the_top(state, body):
    for number in range(3):
        yield from ({"item": ITEMS[number], "trace": uuid4().hex}, *body(number))
        yield {"count": max(state.get("count", 0), number + 1), "last": ITEMS[number]}


READS = {
    by_index_alone: lambda state: ITEMS[state.get("next", 0)],
    by_queue_alone: lambda state: state["queue"][0],
}
KEEP_A_POSITION = [by_index, by_assignment, by_index_alone, by_done_list, by_queue_alone]
SHIPPED = [f"ship {each}" for each in ITEMS]


def shipping(chat, loop, **options):
    return chat.sequence(step("ship", READS.get(loop, lambda state: state["item"])), **options)


@pytest.mark.parametrize("loop", [*KEEP_A_POSITION, by_database])
@with_chat
async def test_loop_that_asks_before_each_saga_continues_with_its_next_item(chat, loop):
    sequence = shipping(chat, loop)
    askers = [agent(f"asker_{each}", ("sign", {})) for each in ITEMS]
    await chat.seed({"queue": ITEMS})
    await finish(chat, custom(lambda state: loop(state, lambda number: [askers[number], sequence]), sequence, *askers))
    assert effects == [effect for each in SHIPPED for effect in ("sign", each)]


def crash_points():
    """CI has time for the events between two sagas."""
    for number in range(1, 20):
        yield pytest.param(number, marks=[] if number in (5, 11) else [pytest.mark.exhaustive])


@pytest.mark.parametrize("resume", [True, pytest.param("rerun", marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("number", list(crash_points()))
@pytest.mark.parametrize("loop", [*KEEP_A_POSITION, from_the_top, by_database])
@with_chat
async def test_crash_at_any_event_skips_and_repeats_no_item(chat, loop, number, resume):
    sequence = shipping(chat, loop, resume=resume)
    seen = count(1)

    await chat.seed({"queue": ITEMS})
    root = custom(lambda state: loop(state, lambda _: [sequence]), sequence)
    try:
        status, _ = await finish(chat, root, kill=lambda event: next(seen) == number)
    except AmendsError as error:
        reasons = [str(error)]
    else:
        reasons = list(filter(None, chat.values("saga_reason")))

    if reasons:
        assert ("may be a position" if loop is from_the_top else "another value") in reasons[0]
        assert loop in (by_database, from_the_top) if resume is True else loop in (by_database, *READS)
    elif resume == "rerun" and loop in READS and effects != SHIPPED:  # It has declared that it starts from the top.
        assert status in ("unproven", "running")
        assert effects == SHIPPED[:2]
    else:
        assert effects == SHIPPED


@pytest.mark.parametrize("reader", ["request", "instruction", "text", "then"])
@with_chat
async def test_parent_whose_position_is_hidden_is_refused_another_item(chat, reader):
    buyer = agent("model", "ship x", instruction="Ship {item}." if reader == "instruction" else "")
    children = {"request": [step("ship")], "then": [agent("model")]}.get(reader, [buyer])
    then = (lambda state: [work(Job(f"ship {state.get('item')}"))]) if reader == "then" else None
    sequence = chat.sequence(*children, then=then)

    def code(state):
        for item in (each for each in ITEMS if f"ship {each}" not in effects):
            yield from (f"Ship {item}." if reader == "text" else {"item": item}, sequence)

    with pytest.raises(AmendsError, match="it may mean that saga or a new one"):
        await finish(
            chat, custom(code, sequence), kill=lambda each: each.actions.state_delta.get("saga_status") == "committed"
        )
    assert effects == ["ship x"]


@pytest.mark.parametrize("resume", [True, "rerun"])
@pytest.mark.parametrize("change", ["generated id", "emptied cart", "another plan"])
@with_chat
async def test_changed_value_after_a_later_pause_needs_a_declaration_and_never_pays_twice(chat, change, resume):
    sequence = chat.sequence(saga_stage(work, request=lambda state: Job("ship", len(state["order"]))), resume=resume)
    planner = agent("planner", says=["x", "y"], output_key="order")
    asker = agent("asker", ("sign", {}))

    def code(state):
        yield {"generated id": {"order": uuid4().hex}, "emptied cart": {}, "another plan": planner}[change]
        yield from (sequence, {"orders": 1} | ({"order": []} if change == "emptied cart" else {}), asker)

    await chat.seed({"order": ["x"]})
    root = custom(code, planner, sequence, asker)
    if resume is True:
        with pytest.raises(AmendsError, match=r"another value of 'order'.*resume=\"rerun\""):
            await finish(chat, root)
    else:
        await finish(chat, root)
    assert effects == ["ship"] + ["sign"] * (resume == "rerun")


@with_chat
async def test_later_agent_can_change_a_value_that_a_saga_has_used(chat):
    sequence = chat.sequence(step("ship"))
    asker = agent("asker", ("sign", {}))
    clearer = agent("clearer", says=["none", "none"], output_key="item")
    await chat.seed({"item": "x"})
    status, _ = await finish(chat, custom(lambda state: [sequence, clearer, asker], sequence, clearer, asker))
    assert status == "committed"
    assert effects == ["ship x", "sign"]


@pytest.mark.parametrize("has_read", [False, True])
@with_chat
async def test_open_saga_does_not_commit_for_the_next_item_of_a_hidden_queue(chat, has_read):
    sequence = chat.sequence(*[step("reserve")] * has_read, charge(), step("ship"))
    queue = [*ITEMS]
    status, reason = await finish(chat, custom(lambda state: [{"item": queue.pop(0)}, sequence], sequence))
    assert status == "compensated"
    assert "another value" in reason
    assert effects == (["reserve x", "undo reserve x"] if has_read else ["charge", "undo charge"])


@pytest.mark.parametrize(("items", "bought"), [("xxy", 1), ("xyx", 2), ("xxx", 2)])
@pytest.mark.parametrize("position", ["index", "countdown", "done list"])
@with_chat
async def test_loop_over_equal_items_is_refused_after_a_crash_between_sagas(chat, position, items, bought):
    sequence = chat.sequence(step("ship"))
    seen = count(1)
    values = {"index": [0, 1, 2, 3], "countdown": [3, 2, 1, 0], "done list": [[*items[:each]] for each in range(4)]}

    def code(state):
        for number in range(values[position].index(state["at"]), 3):
            yield from ({"item": items[number]}, sequence, {"at": values[position][number + 1]})

    await chat.seed({"at": values[position][0]})
    with pytest.raises(AmendsError, match="'at' may be a position"):
        await finish(
            chat, custom(code, sequence), kill=lambda e: "at" in e.actions.state_delta and next(seen) == bought
        )
    assert effects == [f"ship {each}" for each in items[:bought]]
