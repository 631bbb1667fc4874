"""`amends saga start` and `amends saga get`."""

import json
import re
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.wrappers_pb2 import BytesValue
from typer.testing import CliRunner

from amends import RunningSaga, Service
from amends.cli.app import app
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Intent, Saga
from shop.money.v1.money_pb2 import Money
from shop.orders.v1.orders_pb2 import OrderPlaced, PlaceOrder
from tests.sdk.cli.api import SagaApi, refuse
from tests.support.cli.sagas import committed_saga, killed_saga, stuck_saga

pytestmark = pytest.mark.version_matrix

ORDER = '{"customerId": "ada", "sku": "teapot", "quantity": 2, "total": {"currencyCode": "EUR", "minorUnits": "1250"}}'


def packed(payload: PlaceOrder | OrderPlaced) -> Any:
    into = Any()
    into.Pack(payload)
    return into


def test_start_converts_json_to_the_input_type(api: SagaApi, runner: CliRunner) -> None:
    done = runner.invoke(
        app,
        [
            "saga",
            "start",
            "order",
            "--id",
            "order-7",
            "--input",
            ORDER,
            "--label",
            "region=north=1",
            "--label",
            "empty=",
            "--fairness-key",
            "acme",
        ],
        env={"AMENDS_COORDINATOR": api.address},
    )

    assert done.exit_code == 0
    assert done.stdout == "saga order-7 started: RUNNING\n"
    assert done.stderr == ""

    (request,) = api.started
    sent = PlaceOrder()
    assert request.input.Unpack(sent)
    assert sent == PlaceOrder(
        customer_id="ada", sku="teapot", quantity=2, total=Money(currency_code="EUR", minor_units=1250)
    )
    assert dict(request.labels) == {"region": "north=1", "empty": "", "amends.fairness_key": "acme"}
    assert request.saga_id == "order-7"
    assert request.definition_version == "0123456789abcdef"


def test_repeated_start_shows_the_existing_saga(api: SagaApi, runner: CliRunner) -> None:
    """Guards S9."""
    command = ["saga", "start", "order", "--id", "order-7", "--input", ORDER, "--coordinator", api.address]
    runner.invoke(app, command)
    assert runner.invoke(app, command).stdout == "saga order-7 already exists: RUNNING\n"


def test_only_a_saga_without_parameters_starts_without_input(api: SagaApi, runner: CliRunner) -> None:
    @Service("cli.Jobs").saga(timeout=timedelta(hours=1))
    async def sweep(saga: RunningSaga) -> None: ...

    api.definitions["sweep"] = sweep.definition()
    command = ["saga", "start", "--coordinator", api.address]
    assert [runner.invoke(app, [*command, name]).exit_code for name in ("sweep", "order")] == [0, 2]
    assert [request.definition_name for request in api.started] == ["sweep"]


def test_input_from_a_file_and_from_a_pipe(api: SagaApi, runner: CliRunner, tmp_path: Path) -> None:
    (tmp_path / "order.json").write_text(ORDER, "utf-8")
    command = ["saga", "start", "order", "--coordinator", api.address, "--input"]
    assert runner.invoke(app, [*command, f"@{tmp_path / 'order.json'}"]).exit_code == 0
    assert runner.invoke(app, [*command, "@-"], input=ORDER).exit_code == 0
    assert api.started[0].input == api.started[1].input


@pytest.mark.parametrize(("saga", "exit_code"), [(committed_saga(), 0), (stuck_saga(), 1)])
def test_start_and_wait(api: SagaApi, runner: CliRunner, saga: Saga, exit_code: int) -> None:
    saga.state = Saga.STATE_COMMITTED if exit_code == 0 else Saga.STATE_COMPENSATION_FAILED
    api.sagas[saga.saga_id] = saga
    api.waits_before_end = 2
    done = runner.invoke(
        app,
        ["saga", "start", "order", "--id", saga.saga_id, "--input", ORDER, "--wait", "--coordinator", api.address],
    )

    assert done.exit_code == exit_code, done.stderr
    assert api.waits_before_end == 0
    assert "── authorize" in done.stdout
    assert "\nauthorize " in done.stdout
    assert done.stderr.count("needs an operator") == len(done.stderr.splitlines()) == exit_code


def test_wait_reports_a_blocked_step_once(api: SagaApi, runner: CliRunner, monkeypatch) -> None:
    saga = committed_saga()
    saga.intents.add(step="ship", state=Intent.STATE_PENDING, last_error="nobody serves it", attempt_count=6)
    api.sagas[saga.saga_id] = saga
    api.waits_before_end = 5
    monkeypatch.setattr("amends._client.rpc.notices.FIRST_CHECK_S", 0.01)
    command = ["saga", "start", "order", "--id", saga.saga_id, "--input", ORDER, "--wait", "--coordinator", api.address]
    done = runner.invoke(app, command)
    assert done.exit_code == 0
    assert done.stderr.startswith(f"saga '{saga.saga_id}' is retrying step 'ship': nobody serves it (attempt 6)")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        ("{", "--input is not valid JSON: "),
        ("[1]", "--input: shop.orders.v1.PlaceOrder: expected an object, got [1]."),
        ("null", "--input: shop.orders.v1.PlaceOrder: expected an object, got null."),
        ('{"total": {"cents": 1}}', "--input: field total.cents of shop.orders.v1.PlaceOrder: unknown field; shop.mon"),
        ('{"quantity": "two"}', '--input: field quantity of shop.orders.v1.PlaceOrder: expected a number, got "two".'),
        ('{"quantity": 99999999999}', "--input: field quantity of shop.orders.v1.PlaceOrder: Value out of range"),
        ('{"total": {"minorUnits": 1.5}}', "--input: field total.minor_units of shop.orders.v1.PlaceOrder: "),
        (r'{"\u001b[2J\n": 1}', r"--input: field \x1b[2J  of "),
        pytest.param('{"a":' * 100_000, "--input is nested too deeply", id="deep"),
        ("@does-not-exist.json", "Cannot read --input from 'does-not-exist.json': No such file or directory\n"),
    ],
)
def test_bad_input_is_named_and_not_sent(api: SagaApi, runner: CliRunner, payload: str, text: str) -> None:
    done = runner.invoke(app, ["saga", "start", "order", "--input", payload, "--coordinator", api.address])
    assert done.exit_code == 1
    assert done.stdout == ""
    assert done.stderr.startswith(text)
    assert done.stderr.count("\n") <= 2
    assert not api.started


def test_empty_id_is_rejected(api: SagaApi, runner: CliRunner) -> None:
    """Guards S9."""
    done = runner.invoke(
        app, ["saga", "start", "order", "--input", ORDER, "--id", ""], env={"AMENDS_COORDINATOR": api.address}
    )
    assert done.exit_code == 1
    assert done.stdout == ""
    assert done.stderr == "--id is empty.\nGive an id, or leave --id out for a new one.\n"
    assert api.started == []


def test_non_utf8_input(api: SagaApi, runner: CliRunner, tmp_path: Path) -> None:
    (tmp_path / "order.json").write_bytes(b'{"sku": "th\xe9"}')
    command = ["saga", "start", "order", "--input", f"@{tmp_path / 'order.json'}", "--coordinator", api.address]
    done = runner.invoke(app, command)
    assert done.exit_code == 1
    assert done.stderr.strip().endswith("is not UTF-8 text (byte 11). Save it as UTF-8.")


@pytest.mark.parametrize("labels", [["nothing"], ["=x"], ["a=1", "a=2"]])
def test_bad_labels(api: SagaApi, runner: CliRunner, labels: list[str]) -> None:
    options = [option for label in labels for option in ("--label", label)]
    done = runner.invoke(app, ["saga", "start", "order", "--input", ORDER, *options, "--coordinator", api.address])
    assert done.exit_code == 1
    assert done.stderr.startswith("Invalid --label ")
    assert not api.started


def test_unknown_definition(api: SagaApi, runner: CliRunner) -> None:
    done = runner.invoke(app, ["saga", "start", "ordr", "--input", "{}", "--coordinator", api.address])
    assert done.exit_code == 1
    assert done.stderr == (
        f"the coordinator at {api.address} refused: no definition named ordr (DEFINITION_NOT_FOUND)\n"
        "Check the name, or register the definition with `amends definition apply`.\n"
    )


def test_definition_with_broken_types(api: SagaApi, runner: CliRunner) -> None:
    api.definitions["order"].descriptors.file.pop()
    broken = runner.invoke(app, ["saga", "start", "order", "--input", "{}", "--coordinator", api.address])
    api.definitions["order"] = SagaDefinition(name="order", input_type="a.B")
    lacking = runner.invoke(app, ["saga", "start", "order", "--input", "{}", "--coordinator", api.address])
    assert broken.exit_code == 1
    assert lacking.exit_code == 1
    assert broken.stderr.startswith("Cannot load the types of definition 'order': ")
    assert lacking.stderr.startswith("Definition 'order' has no descriptor for a.B.\n")


def test_field_violations_are_listed(api: SagaApi, runner: CliRunner) -> None:
    fields = {"saga_id": "has a space", "labels": "too many"}
    api.refusals["StartSaga"] = lambda context: refuse(
        context, grpc.StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST", "2 fields are malformed", fields
    )

    done = runner.invoke(app, ["saga", "start", "order", "--input", "{}", "--coordinator", api.address])

    assert done.exit_code == 1
    assert done.stderr == (
        f"the coordinator at {api.address} refused: 2 fields are malformed (INVALID_REQUEST)\n"
        "  saga_id: has a space\n"
        "  labels: too many\n"
    )

    api.refusals["StartSaga"] = lambda context: refuse(
        context, grpc.StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST", "saga_id: has a space", {"saga_id": "has a space"}
    )
    done = runner.invoke(app, ["saga", "start", "order", "--input", "{}", "--coordinator", api.address])
    assert done.stderr == f"the coordinator at {api.address} refused: saga_id: has a space (INVALID_REQUEST)\n"


@pytest.mark.parametrize(("options", "saga_id"), [([], "[0-9a-f-]{36}"), (["--id", "a1"], "a1")])
def test_interrupted_start_names_the_id_to_retry_with(api, runner, options, saga_id):
    api.refusals["StartSaga"] = lambda context: context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")
    done = runner.invoke(app, ["saga", "start", "order", "--input", "{}", *options, "--coordinator", api.address])
    assert done.exit_code == 1
    assert re.search(f"The saga may have started.* --id {saga_id}$", done.stderr)


@pytest.mark.parametrize("rpc", ["StartSaga", "WaitSaga"])
def test_wait_survives_an_outage(api, runner, rpc):
    """Guards S11."""
    failures = [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL]
    api.refusals[rpc] = lambda context: failures and context.abort(failures.pop(), "connection reset")
    api.sagas["a1"] = committed_saga()
    command = ["saga", "start", "order", "--id", "a1", "--input", "{}", "--wait", "--coordinator", api.address]
    done = runner.invoke(app, command)
    assert done.exit_code == 0
    assert done.stderr == f"the call to {api.address} was interrupted (connection reset); trying again\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_input_with_a_byte_order_mark(api, runner, tmp_path, encoding):
    data = '{"sku": "thé"}\r\n'.encode(encoding)
    (tmp_path / "order.json").write_bytes(data)
    for source in ("@~/order.json", "@-"):
        command = ["saga", "start", "order", "--coordinator", api.address, "--input", source]
        runner.invoke(app, command, input=data, env={"HOME": str(tmp_path)})
    assert [request.input for request in api.started] == [packed(PlaceOrder(sku="thé"))] * 2


@pytest.mark.parametrize("text", ["\x1b[2J", "\udcff"])
@pytest.mark.parametrize(
    "command", ["saga get {}", "saga get a {}", "saga --{}", "--{}", "{}", "saga list --state {}", "check {}.json"]
)
def test_unprintable_arguments_are_escaped(api, runner, command, text):
    done = runner.invoke(app, command.format(text).split(), env={"AMENDS_COORDINATOR": api.address}, color=True)
    assert isinstance(done.exception, SystemExit)
    assert text not in done.output


def test_get_prints_the_tree(api: SagaApi, runner: CliRunner) -> None:
    api.sagas["order-1043"] = stuck_saga()
    done = runner.invoke(app, ["saga", "get", "order-1043", "--coordinator", api.address])
    assert done.exit_code == 0, done.stderr
    assert "├── authorize  compensation  PARKED    shop.payments.v1.PaymentsService/Void\n" in done.stdout


def test_get_draws_the_timeline(api: SagaApi, runner: CliRunner) -> None:
    api.sagas["order-1044"] = killed_saga()
    done = runner.invoke(app, ["saga", "get", "order-1044", "--coordinator", api.address], env={"COLUMNS": "200"})
    tree, _, bars = done.stdout.partition("\n\n")
    assert tree.count("#1") == 4
    assert bars.count("#1") == 5
    assert bars.count("█") == 61
    assert bars.count("▒") == 3
    assert max(len(line) for line in bars.splitlines()) == 100
    assert bars.splitlines()[-2].split() == ["node", "|01890a5d-ac96-1", "|01890a5d-ac96-2"]


def test_saga_without_intents_has_no_timeline(api: SagaApi, runner: CliRunner) -> None:
    api.sagas["order-7"] = Saga(saga_id="order-7", definition_name="order", state=Saga.STATE_COMMITTED, purged=True)
    done = runner.invoke(app, ["saga", "get", "order-7", "--coordinator", api.address])
    assert done.stdout.splitlines() == [
        "order-7  order  COMMITTED",
        "└── purged: payloads and calls were removed",
    ]


def test_get_unknown_saga(api: SagaApi, runner: CliRunner) -> None:
    done = runner.invoke(app, ["saga", "get", "nope", "--coordinator", api.address])
    assert done.exit_code == 1
    assert done.stdout == ""
    assert done.stderr == (
        f"the coordinator at {api.address} refused: no saga has the id nope (SAGA_NOT_FOUND)\n"
        "List sagas with `amends saga list`. Its --key finds one by the key of a signal.\n"
    )


def test_json_output_decodes_payloads(api: SagaApi, runner: CliRunner) -> None:
    saga = committed_saga()
    saga.input.CopyFrom(packed(PlaceOrder(sku="teapot", total=Money(minor_units=1250))))
    saga.output.CopyFrom(packed(OrderPlaced(order_id="o1")))
    saga.intents[0].request.CopyFrom(Any(type_url=saga.input.type_url, value=b"\xff"))
    saga.intents[1].response.CopyFrom(saga.output)
    api.sagas[saga.saga_id] = saga
    command = ["saga", "get", saga.saga_id, "--json", "--coordinator", api.address]
    shown = json.loads(runner.invoke(app, command).stdout)
    assert shown["sagaId"] == "order-1042"
    assert shown["state"] == "STATE_COMMITTED"
    assert shown["input"] == {
        "@type": "type.googleapis.com/shop.orders.v1.PlaceOrder",
        "sku": "teapot",
        "total": {"minorUnits": "1250"},
    }
    assert shown["output"]["orderId"] == shown["intents"][1]["response"]["orderId"] == "o1"
    assert shown["intents"][0]["request"]["base64"] == "/w=="

    saga.intents[0].request.Pack(BytesValue(value=b"\xff"))
    unreadable = json.loads(runner.invoke(app, command).stdout)["intents"][0]["request"]
    assert unreadable == {"@type": "type.googleapis.com/google.protobuf.BytesValue", "value": "/w=="}

    api.definitions.clear()
    without = json.loads(runner.invoke(app, command).stdout)
    assert set(without["input"]) == {"@type", "base64"}


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_json_output_is_stable_and_escaped(api: SagaApi, runner: CliRunner, encoding: str) -> None:
    saga = committed_saga()
    text = "Zoë\x9b2J\u202e\u2028😀\x7f"
    saga.input.CopyFrom(packed(PlaceOrder(customer_id=text)))
    api.sagas[saga.saga_id] = saga
    runner.charset = encoding
    command = ["saga", "get", saga.saga_id, "--json", "--coordinator", api.address]
    first = runner.invoke(app, command)
    again = runner.invoke(app, command)

    assert first.stdout == again.stdout
    assert first.stderr == ""

    shown = json.loads(first.stdout)
    assert shown["input"]["customerId"] == text
    assert list(shown["labels"]) == ["channel", "region"]
    assert not set(first.stdout) & {"\x9b", "\u202e", "\u2028", "\x7f"}
    assert ("Zoë" in first.stdout) is (encoding == "utf-8")
