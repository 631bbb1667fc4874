"""`amends saga retry` and the clients' `retry`, for sagas that have stopped."""

import asyncio
import json
from dataclasses import dataclass

import pytest
from typer.testing import CliRunner

from amends import (
    CoordinatorError,
    InvalidRequestError,
    RetryRefusedError,
    SyncSagaClient,
)
from amends.cli.app import app
from amends.cli.operator import retries
from tests.support.scenarios import parcels
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.parcels import (
    CORRECTED_EFFECTS,
    FIRST_EFFECTS,
    RIGHT,
    WRONG,
    carrier,
    gift,
    packed_parcel,
    parcel,
    post,
    start_stopped,
)
from tests.support.scenarios.races import serving

pytestmark = pytest.mark.slow

CORRECTION = f"""saga retry s --from label --input '{{"cents": 500, "street": "{RIGHT}"}}' --reason called"""


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "POLL_S", 0.02)
    carrier.reset()
    async with in_process_coordinator(tmp_path) as coordinator, serving("post", post, coordinator.address):
        yield coordinator


async def test_a_stopped_saga_says_when_it_rolls_back_and_goes_on_after_a_plain_retry(node, cli):
    handle = await start_stopped(node)
    assert "stopped: rolls back at 20" in await cli("saga get s")
    assert "rolls back at 20" in await cli("saga list")
    carrier.streets.add(WRONG)

    output = await cli("saga retry s --reason 'the carrier has a new map'")

    assert output.splitlines() == ["run again: ship", "saga s: retrying; it is RUNNING"]
    assert await handle.result() == WRONG
    assert carrier.effects == [*FIRST_EFFECTS, f"ship {WRONG}"]


async def test_the_retry_of_a_parent_fails_and_names_its_stopped_child(node, cli, operator):
    await node.client.start(gift(), saga_id="s")
    await operator.once(lambda saga: any(call.child_saga_id and call.last_error for call in saga.intents))

    output = await cli("saga retry s", exit_code=1)

    assert "no retries are scheduled" in output
    assert "s~parcel/ship/action/1" in output


async def test_from_changes_nothing_before_yes(node, cli, operator):
    handle = await start_stopped(node)

    preview = await cli(CORRECTION, exit_code=2)

    assert preview.splitlines()[:2] == ["undo: label", "run again: label, ship"]
    assert (await operator.saga()).stopped
    assert carrier.effects == FIRST_EFFECTS

    await cli(f"{CORRECTION} --yes")

    assert await handle.result() == RIGHT
    assert carrier.effects == CORRECTED_EFFECTS


async def test_the_same_command_twice_undoes_a_step_once(node, cli, operator):
    await start_stopped(node)
    await cli("saga retry s --from label --reason again --yes")
    await operator.once(lambda saga: saga.stopped and len(carrier.label_keys) == 2)

    output = await cli("saga retry s --from label --reason again --yes", exit_code=1)

    assert "the saga needs an operator again" in output
    assert carrier.effects.count(f"void {WRONG}") == 1

    await cli(f"{CORRECTION} --yes")
    await operator.wait_for_state("COMMITTED")
    assert "already retried, so nothing changed" in await cli(f"{CORRECTION} --yes")


async def test_replaced_calls_stay_readable_with_their_keys_and_payloads(node, cli):
    handle = await start_stopped(node)
    await cli(f"{CORRECTION} --yes")
    await handle.result()

    replaced = (await cli("saga get s")).partition("calls that a retry has replaced")[2]
    exported = json.loads(await cli("saga get s --json"))["rewoundIntents"]

    assert carrier.label_keys[0] in replaced
    assert "label  compensation  SUCCEEDED" in replaced
    assert f"request: street='{WRONG}'" in replaced
    assert sorted((call["step"], call["direction"]) for call in exported) == [
        ("label", "DIRECTION_ACTION"),
        ("label", "DIRECTION_COMPENSATION"),
        ("ship", "DIRECTION_ACTION"),
    ]
    assert all(WRONG in json.dumps(call["request"]) for call in exported)


async def test_a_client_gets_the_large_payloads_of_replaced_calls(node):
    street = "Long Street " * 20_000
    handle = await start_stopped(node, parcel(500, street))
    await handle.retry("called", from_steps=["label"], corrected=parcel(500, RIGHT))
    await handle.result()

    replaced = (await handle.get()).rewound_intents

    assert [street.encode() in call.request.value for call in replaced] == [True, True, True]


@pytest.mark.parametrize(
    ("arguments", "exit_code", "error"),
    [
        ("s --from lable --yes", 1, "lable"),
        ("""s --input '{"cents": "many"}'""", 1, "--input: field cents"),
        ("s --input @missing.json", 1, "Cannot read --input"),
        ("--definition parcel --input {}", 2, "--input needs a saga's id"),
    ],
)
async def test_a_bad_command_leaves_the_saga_stopped(node, cli, operator, arguments, exit_code, error):
    await start_stopped(node)

    assert error in await cli(f"saga retry {arguments} --reason typo", exit_code=exit_code)

    assert (await operator.saga()).stopped
    assert carrier.effects == FIRST_EFFECTS


async def test_filters_retry_only_three_stopped_sagas_while_the_cause_remains(node, cli):
    handles = [await start_stopped(node, saga_id=name) for name in "abcde"]
    command = "saga retry --definition parcel --rate 1000 --reason map"

    output = await cli(command, exit_code=1)

    assert "5 sagas: 0 recovered, 0 skipped, 3 still failing" in output
    assert f"does not know {WRONG}" in output

    carrier.streets.add(WRONG)
    assert "5 recovered" in await cli(command)
    await asyncio.gather(*(handle.result() for handle in handles))


async def test_filters_with_from_show_their_plans_and_undo_no_saga_twice(node, cli):
    for name in "ab":
        await start_stopped(node, saga_id=name)
    command = "saga retry --definition parcel --from label --rate 1000 --reason printer"

    preview = await cli(command, exit_code=2)

    assert "2 with undo: label; run again: label, ship" in preview
    assert f"void {WRONG}" not in carrier.effects

    assert "2 still failing" in await cli(f"{command} --yes", exit_code=1)
    assert "give another reason" in await cli(f"{command} --yes", exit_code=1)
    assert carrier.effects.count(f"void {WRONG}") == 2


async def test_restart_timeout_moves_the_deadline_of_each_selected_saga(node, cli, operator):
    await node.client.start(packed_parcel(RIGHT), saga_id="s")
    first = await operator.once(lambda saga: saga.suspended and carrier.effects)

    assert "1 restarted" in await cli("saga retry --definition packed_parcel --restart-timeout --reason slow")
    second = await operator.saga()
    assert "now times out at 20" in await cli("saga retry s --restart-timeout --reason slower")
    third = await operator.saga()

    deadlines = [saga.deadline_time.ToMicroseconds() for saga in (first, second, third)]
    assert deadlines == sorted(set(deadlines))


def test_check_says_how_long_a_failure_waits():
    report = CliRunner().invoke(app, ["check", f"{parcels.__name__}:parcel"]).output

    assert "waits 4 h for `amends saga retry`; DECLINED rolls back at once" in report


async def test_a_client_corrects_the_input_with_the_sagas_call(node):
    handle = await start_stopped(node)

    plan = await handle.retry("called", from_steps=["label"], corrected=parcel(500, RIGHT))
    assert plan.undone_steps == ["label"]
    assert await handle.result() == RIGHT

    repeat = await node.client.retry("s", "called", from_steps=["label"], corrected=parcel(500, RIGHT))
    assert repeat.already_applied
    assert carrier.effects == CORRECTED_EFFECTS


async def test_a_blocking_client_is_told_which_option_a_retry_needs(node):
    handle = await start_stopped(node, packed_parcel(WRONG))
    options = {"from_steps": ["label"], "corrected": packed_parcel(RIGHT)}

    def support_tool():
        with SyncSagaClient(node.address) as client:
            with pytest.raises(RetryRefusedError) as refused:
                client.retry("s", "called", **options)
            client.handle(packed_parcel, "s").retry("called", redeliver=True, **options)
        return refused.value

    assert (await asyncio.to_thread(support_tool)).metadata["needs"] == "redeliver_signals"
    assert await handle.result() == RIGHT


async def test_a_client_refuses_wrong_arguments(node, operator):
    @dataclass
    class Other:
        street: str

    handle = await start_stopped(node)

    with pytest.raises(InvalidRequestError, match=r"must be a list, such as \['label'\]"):
        await handle.retry("called", from_steps="label")
    with pytest.raises(TypeError, match="no option 'input'"):
        await handle.retry("called", input=RIGHT)
    with pytest.raises(CoordinatorError, match="Other"):
        await handle.retry("called", corrected=Other(RIGHT))
    assert (await operator.saga()).stopped
