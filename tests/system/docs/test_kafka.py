"""Runs the Kafka guide: its fault matrix with the fake carrier, and its programs on a real broker."""

import json
import sqlite3
from collections import Counter
from contextlib import closing, suppress

import pytest

from amends import SagaNotFoundError, SyncSagaClient
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import named_files
from tests.support.kafka.broker import NOT_TESTED, KafkaBroker, is_installed
from tests.support.waiting import eventually_blocking
from tests.system.docs.kafka_shop import GUIDE, Carrier, install, order_message

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
CONSUMER = "python consumer.py"
WORKER = "python worker.py"
COORDINATOR = "amends serve"


@pytest.fixture
def kafka(tmp_path_factory):
    if not is_installed():
        pytest.skip(NOT_TESTED)
    with KafkaBroker(tmp_path_factory.mktemp("kafka")) as broker:
        broker.create_topic("orders", partitions=1)
        broker.create_topic("orders.dead", partitions=1, config={"max.message.bytes": "2000000"})
        broker.create_topic("shipping.commands")
        broker.create_topic("shipping.replies")
        yield broker


@pytest.fixture
def carrier(kafka):
    with Carrier(kafka.address) as carrier:
        yield carrier


@pytest.fixture
def client(terminal):
    with SyncSagaClient(terminal.address(7070)) as client:
        yield client


def saga_of(client, order_id):
    """Return an order's saga, which is empty until it has started."""
    with suppress(SagaNotFoundError):
        return client.handle("order", f"order-{order_id}").get()
    return Saga()


def outcome(client, order_id):
    """Wait until an order has ended or needs an operator, and say which."""

    def current():
        saga = saga_of(client, order_id)
        if saga.dead_letters:
            return "parked"
        return {Saga.STATE_COMMITTED: "committed", Saga.STATE_COMPENSATED: "compensated"}.get(saga.state)

    eventually_blocking(current, what=f"the order {order_id} ends", bound_s=120)
    return current()


def commands_by_order(kafka):
    """Return the kinds of each order's commands in the topic's order, without redeliveries."""
    commands = [json.loads(message.value()) for message in kafka.messages("shipping.commands")]
    kinds = {}
    for command in {command["command_id"]: command for command in commands}.values():
        kinds.setdefault(command["order_id"], []).append(command["kind"])
    return kinds


def wait_for_offset(kafka, offset):
    eventually_blocking(lambda: kafka.committed_offset("shop", "orders") == offset, what="the commit", bound_s=90)


def check_unusual_messages(kafka, client, consumer):
    """Send messages that are too large for a dead letter, have unreadable headers or contradict a reply.

    The consumer must have handled many messages, because Python checks less at a call that it has specialized.
    """
    earlier_count = len(kafka.messages("orders.dead"))
    first_offset = len(kafka.messages("orders"))
    large = "x" * 5_000_000
    reply = {"saga_id": "order-silent-deaf", "command_id": "1", "ok": True}

    kafka.send("orders", json.dumps({"lines": large}), order_message(large), compression="gzip")
    kafka.send("orders", b"{}", key=large, compression="gzip")
    kafka.send("orders", b"{}", headers=[("baggage", large)], compression="gzip")
    kafka.send_with_header_name("orders", b"[1]", b"gr\xf6sse")
    kafka.send("shipping.replies", *(json.dumps(reply | {name: large}) for name in reply), compression="gzip")
    first_command = next(each for each in kafka.messages("shipping.commands") if each.key() == b"plain")
    kafka.send("shipping.replies", json.dumps(json.loads(first_command.value()) | {"ok": False}))
    kafka.send_with_header_name("orders", order_message("odd-header"), b"gr\xf6sse")

    consumer.wait_until(lambda: saga_of(client, "odd-header").saga_id, "the valid order")
    consumer.wait_until(lambda: len(kafka.messages("orders.dead")) == earlier_count + 9, "the dead letters")
    letters = [(dict(each.headers()), each.value()) for each in kafka.messages("orders.dead")[earlier_count:]]
    orders = {int(headers["offset"]): value for headers, value in letters if headers["topic"] == b"orders"}
    assert orders == dict(enumerate([None, None, None, None, b"[1]"], first_offset))


def test_guide_passes_its_fault_matrix(terminal):
    terminal.follow(GUIDE)


def test_matrix_finds_a_cancel_that_is_only_published(terminal):
    terminal.copy(GUIDE)
    files = named_files(GUIDE)
    terminal.write("orders.py", files["orders.py"].replace("compensation=recall(", "compensation=cancel("))
    terminal.write("test_orders.py", files["test_orders.py"].replace(', "recall.reply": Webhook(answer, "cancel")', ""))

    printed = terminal.run("python -m pytest test_orders.py -x", status=1)

    assert "COMPENSATED" in printed
    assert "parcels on their way: 1" in printed


@pytest.mark.timeout(400)
def test_programs_end_each_order_truthfully(terminal, kafka, carrier, client):
    install(terminal, kafka, reply_timeout_s=10)
    consumer = terminal.start(CONSUMER)
    coordinator = terminal.serve(COORDINATOR)
    terminal.serve(WORKER)

    # The first order has a trace, and shows that every program is ready.
    traceparent = f"00-{TRACE_ID}-b7ad6b7169203331-01"
    kafka.send("orders", order_message("plain"), headers=[("traceparent", traceparent), ("a", None), ("b", b"\xff")])
    assert outcome(client, "plain") == "committed"
    assert TRACE_ID.encode() in dict(kafka.messages("shipping.commands")[0].headers())["traceparent"]

    expected = {
        "plain": "committed",
        "stray": "committed",
        "refused": "compensated",
        "silent": "compensated",
        "silent-gone": "parked",
        "silent-deaf": "parked",
    }
    invalid = [b"{", b"\xff", None, b"[]", b"{}", b"[" * 1_040_000, *map(order_message, [None, 7, "a b", "\ud800"])]
    invalid_replies = [
        json.dumps({"saga_id": "order-plain", "command_id": "1", "ok": True} | mistake).encode()
        for mistake in [{"saga_id": "unknown"}, {"saga_id": None}, {"saga_id": 7}, {"command_id": 7}, {"ok": "perhaps"}]
    ]
    kafka.send("orders", *invalid, *map(order_message, expected))
    kafka.send("shipping.replies", *invalid_replies)

    consumer.wait_until(lambda: saga_of(client, "silent-deaf").saga_id, "the last start")
    assert {order_id: outcome(client, order_id) for order_id in expected} == expected
    assert carrier.parcels == dict.fromkeys(["plain", "stray", "silent-gone", "silent-deaf"], 1)
    assert commands_by_order(kafka) == {
        order_id: ["ship"] if end == "committed" else ["ship", "cancel"] for order_id, end in expected.items()
    }
    assert Counter(message.value() for message in kafka.messages("orders.dead")) == Counter(invalid + invalid_replies)

    check_unusual_messages(kafka, client, consumer)

    # The operator's retry sends a new cancel, which the carrier confirms.
    carrier.is_repaired = True
    terminal.run("amends deadletter retry order-silent-deaf/ship/compensation/1 --reason fixed")
    consumer.wait_until(lambda: saga_of(client, "silent-deaf").state == Saga.STATE_COMPENSATED, "the rollback")
    assert "silent-deaf" not in carrier.parcels

    # Without a coordinator, the consumer keeps its offset and tries again.
    offset = len(kafka.messages("orders"))
    wait_for_offset(kafka, offset)
    coordinator.kill()
    kafka.send("orders", order_message("delayed"))
    consumer.wait_for("coordinator is unavailable")
    assert kafka.committed_offset("shop", "orders") == offset

    terminal.serve(COORDINATOR)
    wait_for_offset(kafka, offset + 1)
    assert saga_of(client, "delayed").saga_id == "order-delayed"


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.timeout(900)
def test_100_orders_survive_a_kill_of_each_process(terminal, kafka, carrier, client):
    install(terminal, kafka, reply_timeout_s=300)
    starts = {COORDINATOR: terminal.serve, WORKER: terminal.serve, CONSUMER: terminal.start}
    jobs = {command: start(command) for command, start in starts.items()}
    kinds = ["plain", "stray", "refused", "plain", "refused-gone"]
    orders = [f"{kinds[number % 5]}-{number}" for number in range(100)]

    # Each kill comes when the first of 25 orders has a parcel, and the others are under way.
    for turn, victim in enumerate(["broker", CONSUMER, WORKER, COORDINATOR]):
        batch = orders[turn * 25 : turn * 25 + 25]
        kafka.send("orders", f"invalid {turn}".encode(), *map(order_message, batch * 2))
        eventually_blocking(lambda batch=batch: batch[0] in carrier.parcels, what="a parcel", bound_s=180)
        if victim == "broker":
            kafka.kill()
            kafka.start()
        else:
            jobs[victim].kill()
            jobs[victim] = starts[victim](victim)

    ends = {"plain": "committed", "stray": "committed", "refused": "compensated", "refused-gone": "parked"}
    expected = {order_id: ends[order_id.rpartition("-")[0]] for order_id in orders}
    assert {order_id: outcome(client, order_id) for order_id in orders} == expected
    assert not any(saga_of(client, order_id).unproven for order_id in orders)

    wait_for_offset(kafka, len(kafka.messages("orders")))
    assert carrier.parcels == {order_id: 1 for order_id, end in expected.items() if end == "committed"}
    assert commands_by_order(kafka) == {
        order_id: ["ship"] if end == "committed" else ["ship", "cancel"] for order_id, end in expected.items()
    }
    assert {message.value() for message in kafka.messages("orders.dead")} == {b"invalid %d" % turn for turn in range(4)}

    with closing(sqlite3.connect(terminal.folder / "shop.db")) as database:
        waiting = "SELECT * FROM amends_outbox"
        eventually_blocking(lambda: not database.execute(waiting).fetchall(), what="the outbox is empty")
        assert database.execute("SELECT count(*) FROM amends_barrier").fetchone() == (100 + 40,)
