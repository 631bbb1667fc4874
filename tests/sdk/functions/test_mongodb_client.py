"""`rejects=` tells MongoDB's refusals from its applied writes. pymongo talks to a fake primary, with its retries on."""

import struct
from contextlib import contextmanager
from threading import Event

import pytest

from tests.sdk.functions.lossy_server import close, serving, stall
from tests.sdk.functions.lost_requests import vendor_module
from tests.support.rejections import error_of, outcome_of

pytestmark = pytest.mark.slow

OP_REPLY = 1
OP_QUERY = 2004
HELLO = {"ok": 1, "ismaster": True, "setName": "shop", "logicalSessionTimeoutMinutes": 30, "maxWireVersion": 25}
UNCONFIRMED = {"code": 64, "errmsg": "waiting for replication timed out", "errInfo": {"wtimeout": True}}
FREEZE = "freeze"
CLOSE = "close"


@contextmanager
def mongo_client(replies, **options):
    """Yield a client whose server answers each command in `replies` as given, and any other with a success."""
    bson = vendor_module("bson")
    frozen = Event()

    def read(reader, connection):
        while header := reader.read(16):
            length, request_id, _, operation = struct.unpack("<4i", header)
            request = reader.read(length - 16)
            reply = next((reply for name, reply in replies.items() if f"{name}\0".encode() in request), HELLO)
            if reply == FREEZE:
                frozen.set()
            if frozen.is_set():
                stall(connection)
            if frozen.is_set() or reply == CLOSE:
                return

            is_old = operation == OP_QUERY
            body = (struct.pack("<iqii", 0, 0, 0, 1) if is_old else bytes(5)) + bson.encode({"ok": 1, **reply})
            connection.sendall(struct.pack("<4i", 16 + len(body), 0, request_id, OP_REPLY if is_old else operation))
            connection.sendall(body)

    with (
        serving(b"", close, read=read) as server,
        vendor_module("pymongo").MongoClient(server.address, directConnection=True, **options) as client,
    ):
        yield client


def insert_one(client):
    client.shop.charges.insert_one({})


def insert_many(client):
    client.shop.charges.insert_many([{}, {}])


def write_in_bulk(client):
    client.bulk_write([vendor_module("pymongo").InsertOne({}, namespace="shop.charges")])


def insert_in_transaction(client):
    with client.start_session() as session, session.start_transaction():
        client.shop.charges.insert_one({}, session=session)


def refused_at(index, code=11000):
    return {"n": index, "writeErrors": [{"index": index, "code": code, "errmsg": "refused"}]}


def failure(code, *labels):
    return {"ok": 0, "code": code, "errmsg": "failed", "errorLabels": list(labels)}


def outcome_after(write, **replies):
    with mongo_client(replies) as client:
        return outcome_of(error_of(write, client))


@pytest.mark.parametrize(
    ("write", "reply"),
    [
        (insert_one, {"n": 1, "writeConcernError": UNCONFIRMED}),
        (insert_many, {"n": 2, "writeConcernError": UNCONFIRMED}),
        (insert_many, {**refused_at(1), "writeConcernError": UNCONFIRMED}),
        (insert_one, failure(11602)),
        (insert_one, failure(189)),
        (insert_one, failure(9001)),
        (insert_one, refused_at(0, code=6)),
        (insert_many, refused_at(0, code=89)),
    ],
)
def test_write_that_the_server_cannot_confirm_is_unknown(write, reply):
    assert outcome_after(write, insert=reply) == "unknown"


def test_bulk_write_of_the_client_that_is_not_confirmed_is_unknown():
    counts = {"nErrors": 0, "nInserted": 1, "nUpserted": 0, "nMatched": 0, "nModified": 0, "nDeleted": 0}
    cursor = {"id": 0, "firstBatch": [], "ns": "admin.$cmd.bulkWrite"}
    reply = {**counts, "cursor": cursor, "writeConcernError": UNCONFIRMED}

    assert outcome_after(write_in_bulk, bulkWrite=reply) == "unknown"


@pytest.mark.parametrize("reply", [CLOSE, failure(11602)])
def test_bulk_write_of_the_client_that_is_interrupted_is_unknown(reply):
    assert outcome_after(write_in_bulk, bulkWrite=reply) == "unknown"


def test_commit_that_times_out_is_unknown():
    assert outcome_after(insert_in_transaction, commitTransaction=failure(50)) == "unknown"


def test_connection_that_freezes_after_the_write_is_unknown():
    """The monitor cancels the write, and the retry finds no server. Its error replaces the timeout in the chain."""
    patience = {"heartbeatFrequencyMS": 500, "connectTimeoutMS": 2000, "serverSelectionTimeoutMS": 2000}

    with mongo_client({"insert": FREEZE}, **patience) as client:
        error = error_of(insert_one, client)

    assert str(error) == "operation cancelled"
    assert outcome_of(error) == "unknown"


@pytest.mark.parametrize(
    ("write", "reply"),
    [
        (insert_one, refused_at(0)),
        (insert_many, refused_at(0)),
        (insert_many, {**refused_at(0), "writeConcernError": UNCONFIRMED}),
        (insert_one, failure(13)),
        (insert_one, failure(6, "NoWritesPerformed")),
        (insert_in_transaction, failure(6, "TransientTransactionError")),
    ],
)
def test_error_after_which_nothing_is_written_is_a_rejection(write, reply):
    assert outcome_after(write, insert=reply) == "rejected"


@pytest.mark.parametrize(
    ("write", "reply"),
    [(insert_many, refused_at(1)), (insert_one, failure(50)), (insert_one, failure(10107))],
    ids=["second document", "time limit", "not primary"],
)
def test_error_that_a_correct_program_can_take_for_a_refusal_is_unclear(write, reply):
    """For example, a transaction undoes the first document, and pymongo's error does not say whether there was one."""
    assert outcome_after(write, insert=reply) == "unclear"


def test_own_subclass_without_details_is_a_rejection():
    class SoldOutError(vendor_module("pymongo.errors").OperationFailure):
        def __init__(self):
            pass

    assert outcome_of(SoldOutError(), SoldOutError) == "rejected"
