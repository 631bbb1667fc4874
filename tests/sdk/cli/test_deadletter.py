"""The dead-letter commands, and `saga abort`, `retry` and `terminate`."""

import shlex
from pathlib import Path
from uuid import UUID

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import Message
from typer.testing import CliRunner

from amends.cli.app import app
from amends.cli.commands import deadletter
from amends.cli.commands import saga as saga_verbs
from amends.v1.operator_service_pb2 import (
    DeadLetterGroup,
    ListDeadLettersRequest,
    ListDeadLettersResponse,
    ResolveDeadLetterRequest,
    RetryDeadLetterRequest,
    RetrySagaRequest,
    TerminateSagaRequest,
)
from amends.v1.saga_pb2 import (
    DIRECTION_ACTION,
    RESOLUTION_DID_NOT_HAPPEN,
    RESOLUTION_HAPPENED,
    DeadLetter,
    Saga,
)
from amends.v1.saga_service_pb2 import AbortSagaRequest
from shop.shipping.v1.shipping_pb2 import DESCRIPTOR as SHIPPING
from shop.shipping.v1.shipping_pb2 import ShipResponse
from tests.sdk.cli.api import SagaApi, refuse
from tests.support.cli.sagas import at, stuck_saga

LETTER = "order-1043/authorize/compensation/1"
SHIP = "shop.shipping.v1.ShippingService/Ship"


@pytest.fixture(autouse=True)
def _ada(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (deadletter, saga_verbs):
        monkeypatch.setattr(module, "login_name", lambda: "ada")


def test_printed_group_is_accepted_as_a_filter(api: SagaApi, runner: CliRunner) -> None:
    group = DeadLetterGroup(method=SHIP, reason=DeadLetter.REASON_BUDGET_SPENT, error_reason="-", dead_letter_count=1)
    api.dead_letters = ListDeadLettersResponse(dead_letters=stuck_saga().dead_letters, groups=[group])
    command = ["deadletter", "list", "--coordinator", f'"{api.address}"\r']
    line = runner.invoke(app, command).stdout.splitlines()[0]
    runner.invoke(app, [*command, *shlex.split(line.rpartition("(")[2].rstrip(")"))])

    sent = api.operator_requests[-1]
    assert sent.method == SHIP
    assert sent.error_reason == "-"
    assert sent.last_status_code == ""

    runner.invoke(app, [*command, "--method", "ShippingService/Ship"])
    assert api.operator_requests[-1].method == SHIP

    api.dead_letters.groups.add(method=SHIP.replace("v1", "v2"))
    assert "Add its package" in runner.invoke(app, [*command, "--method", "ShippingService/Ship"]).stderr


def test_dead_letters_are_counted_by_kind_and_listed(api: SagaApi, runner: CliRunner) -> None:
    (letter,) = stuck_saga().dead_letters
    letter.method = "shop.payments.v1.PaymentsService/Void"
    letter.last_status_code = "UNAVAILABLE"
    group = DeadLetterGroup(
        method=letter.method,
        reason=letter.reason,
        last_status_code="UNAVAILABLE",
        dead_letter_count=412,
        oldest_open_time=at(0),
    )
    whole = DeadLetterGroup(reason=DeadLetter.REASON_DRIVER_FAILED, dead_letter_count=1, oldest_open_time=at(0))
    api.dead_letters = ListDeadLettersResponse(dead_letters=[letter], groups=[group, whole], next_page_token="more")

    done = runner.invoke(app, ["deadletter", "list", "--limit", "1", "--coordinator", api.address])

    lines = done.stdout.splitlines()
    assert lines[0].startswith("  412 of PaymentsService/Void, UNAVAILABLE  BUDGET_SPENT  since 2026-")
    assert lines[1].startswith("    1 of whole sagas  DRIVER_FAILED  since 2026-")
    assert lines[3].split() == ["DEAD", "LETTER", "SAGA", "CALL", "REASON", "OPENED", "ERROR"]
    assert lines[4].split()[:5] == [LETTER, "order-1043", "authorize", "compensation", "BUDGET_SPENT"]
    assert lines[4].endswith("UNAVAILABLE connection refused")
    assert done.stderr.startswith("these are the oldest 1; --limit shows more\nnext: `amends ")
    assert api.operator_requests == [ListDeadLettersRequest(page_size=1, detailed_groups=True)]


def test_closed_dead_letters_get_no_advice(api: SagaApi, runner: CliRunner) -> None:
    (letter,) = stuck_saga().dead_letters
    letter.close_time.CopyFrom(at(0))
    api.dead_letters = ListDeadLettersResponse(dead_letters=[letter])
    done = runner.invoke(app, ["deadletter", "list", "--closed", "--coordinator", api.address])
    assert done.exit_code == 0
    assert done.stderr == ""


def test_no_dead_letters(api: SagaApi, runner: CliRunner) -> None:
    done = runner.invoke(app, ["deadletter", "list", "--saga", "order-7", "--closed", "--coordinator", api.address])
    assert done.exit_code == 0
    assert done.stdout == ""
    assert done.stderr == "no dead letters\n"
    assert api.operator_requests == [
        ListDeadLettersRequest(saga_id="order-7", closed_too=True, page_size=50, detailed_groups=True)
    ]


@pytest.mark.parametrize(
    ("command", "request_sent", "text"),
    [
        (
            ["deadletter", "retry", LETTER, "--reason", "it is back", "--force"],
            RetryDeadLetterRequest(dead_letter_id=LETTER, reason="it is back", forced=True, claimed_actor="ada"),
            "closed: retrying\nsaga order-1043 is COMPENSATING; see",
        ),
        (
            ["deadletter", "resolve", LETTER, "DID_NOT_HAPPEN", "--reason", "their books"],
            ResolveDeadLetterRequest(
                dead_letter_id=LETTER,
                resolution=RESOLUTION_DID_NOT_HAPPEN,
                reason="their books",
                claimed_actor="ada",
            ),
            "closed: did not happen\nsaga order-1043 is COMPENSATING",
        ),
        (
            ["saga", "abort", "order-1043", "--reason", "left"],
            AbortSagaRequest(saga_id="order-1043", reason="left", claimed_actor="ada"),
            "saga order-1043: abort accepted; it is COMPENSATING",
        ),
        (
            ["saga", "retry", "order-1043", "--reason", "back"],
            RetrySagaRequest(saga_id="order-1043", reason="back", claimed_actor="ada", request_id=UUID(int=1).hex),
            "due now; it is COMPENSATING\nopen dead letters: `amends deadletter list --saga order-1043`",
        ),
        (
            ["saga", "terminate", "order-1043", "--reason", "harm"],
            TerminateSagaRequest(saga_id="order-1043", reason="harm", claimed_actor="ada"),
            "terminated; it is COMPENSATING\nopen dead letters: `amends deadletter list --saga order-1043`",
        ),
    ],
)
def test_command_request_and_output(
    api: SagaApi, runner: CliRunner, monkeypatch, command: list[str], request_sent: Message, text: str
) -> None:
    monkeypatch.setattr("amends._client.retries.uuid4", lambda: UUID(int=1))
    api.sagas["order-1043"] = stuck_saga()
    done = runner.invoke(app, [*command, "--coordinator", api.address])
    assert done.exit_code == 0
    assert done.stderr == ""
    assert text in done.stdout
    assert api.operator_requests == [request_sent]


@pytest.mark.parametrize(("is_retrying", "result"), [(False, "no retries are scheduled"), (True, "due now")])
def test_saga_retry_says_when_a_sleep_ends(api: SagaApi, runner: CliRunner, is_retrying: bool, result: str) -> None:
    saga = api.sagas["order-1043"] = stuck_saga()
    saga.state = saga.STATE_RUNNING
    del saga.intents[:]
    end = {"seconds": 4_102_444_800 + 86_400 * 180}
    saga.intents.add(step="nap", state="STATE_WAITING", sleep_duration={"seconds": 60}, next_attempt_time=end)
    if is_retrying:
        saga.intents.add(step="pay", state="STATE_PENDING")
    done = runner.invoke(app, ["saga", "retry", "order-1043", "--reason", "back", "--coordinator", api.address])
    assert f"saga order-1043: {result}, and step nap still sleeps until 2100-06-" in done.stdout


def test_saga_retry_without_scheduled_retries(api: SagaApi, runner: CliRunner) -> None:
    saga = stuck_saga()
    saga.state = saga.STATE_COMPENSATION_FAILED
    api.sagas["order-1043"] = saga
    done = runner.invoke(app, ["saga", "retry", "order-1043", "--reason", "back", "--coordinator", api.address])
    assert done.exit_code == 0
    assert done.stderr == ""
    assert "due now" not in done.stdout
    assert done.stdout.splitlines() == [
        "saga order-1043: no retries are scheduled; it is COMPENSATION_FAILED",
        "open dead letters: `amends deadletter list --saga order-1043`",
    ]


def parked_ship(api: SagaApi) -> str:
    """Add a saga with a parked action, and return the id of its dead letter."""
    file = FileDescriptorProto()
    SHIPPING.CopyToProto(file)
    api.definitions["order"].descriptors.file.append(file)
    letter = DeadLetter(dead_letter_id="order-8/ship/action/1", step="ship", direction=DIRECTION_ACTION, method=SHIP)
    api.sagas["order-8"] = Saga(saga_id="order-8", definition_name="order", dead_letters=[letter])
    return letter.dead_letter_id


def test_response_uses_the_method_type(api: SagaApi, runner: CliRunner, tmp_path: Path) -> None:
    letter = parked_ship(api)
    (tmp_path / "response.json").write_text('{"shipmentId": "s-9"}')
    command = ["deadletter", "resolve", letter, "happened", "--reason", "asked them", "--coordinator", api.address]
    done = runner.invoke(app, [*command, "--response", f"@{tmp_path / 'response.json'}"])

    assert done.exit_code == 0
    assert done.stderr == ""

    (request,) = api.operator_requests
    assert isinstance(request, ResolveDeadLetterRequest)

    sent = ShipResponse()
    assert request.response.Unpack(sent)
    assert sent.shipment_id == "s-9"
    assert request.resolution == RESOLUTION_HAPPENED

    wrong = runner.invoke(app, [*command, "--response", '{"shipment": 1}'])
    assert wrong.exit_code == 1
    assert wrong.stderr.startswith("--response: field shipment of shop.shipping.v1.ShipResponse: unknown field")

    missing = runner.invoke(app, ["deadletter", "resolve", "order-8/x/action/1", *command[3:], "--response", "{}"])
    assert missing.stderr == (
        "saga order-8 has no dead letter order-8/x/action/1.\nList dead letters with `amends deadletter list`.\n"
    )


def test_rejection_includes_advice(api: SagaApi, runner: CliRunner) -> None:
    api.refusals["RetryDeadLetter"] = lambda context: refuse(
        context, grpc.StatusCode.FAILED_PRECONDITION, "KEY_EXPIRED", "the participant may have forgotten the key"
    )
    done = runner.invoke(app, ["deadletter", "retry", LETTER, "--reason", "again", "--coordinator", api.address])
    assert done.exit_code == 1
    assert done.stderr.splitlines() == [
        f"the coordinator at {api.address} refused: the participant may have forgotten the key (KEY_EXPIRED)",
        "Find out whether the call took effect, then run `amends deadletter resolve`, or use --force.",
    ]


def test_reason_is_required(runner: CliRunner) -> None:
    done = runner.invoke(app, ["deadletter", "retry", LETTER])
    assert done.exit_code == 2
    assert "--reason" in done.stderr
