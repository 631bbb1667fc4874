"""Runs the service in docs/guides/participants.md before and after the page's diff."""

import sqlite3
from contextlib import closing

import grpc
import pytest

from tests.support.docs.pages import DOCS, named_files
from tests.support.docs.terminal import TIMEOUT_S
from tests.support.participant.serving import as_step

DIFFS = named_files(DOCS / "guides" / "participants.md")
OK, REJECTED = grpc.StatusCode.OK, grpc.StatusCode.FAILED_PRECONDITION


def write(terminal, name, *, without):
    terminal.write(name, "".join(f"{line[1:]}\n" for line in DIFFS[name].splitlines() if not line.startswith(without)))


@pytest.mark.slow
def test_diff_makes_the_service_idempotent(terminal):
    """S2, S4: with the barrier, duplicate and out-of-order calls are harmless."""

    def call(method, saga_id):
        metadata = as_step("hold", saga_id=saga_id, direction="action" if method == "Hold" else "compensation")
        with grpc.insecure_channel(terminal.address(7101)) as channel:
            rpc = channel.unary_unary(f"/seats.SeatService/{method}")
            return rpc.future(b"\n\x02A7", metadata=metadata, timeout=TIMEOUT_S, wait_for_ready=True).code()

    write(terminal, "seats.proto", without="-")
    terminal.run("amends generate seats.proto")
    write(terminal, "seats.py", without="+")
    original = terminal.start("python seats.py")
    terminal.serve("amends dev")
    assert call("Hold", "a") is REJECTED, "the seat does not exist yet"
    with closing(sqlite3.connect(terminal.folder / "seats.db")) as connection, connection:
        connection.execute("INSERT INTO seat VALUES ('A7', 0)")
    assert [call("Hold", "a"), call("Hold", "a"), call("Release", "b")] == [OK, REJECTED, OK]
    original.kill()

    write(terminal, "seats.py", without="-")
    terminal.serve("python seats.py")
    assert [call("Hold", "a"), call("Hold", "a"), call("Release", "b")] == [OK, OK, OK]
    assert call("Hold", "c") is REJECTED, "b must not release a's seat"
    assert [call("Release", "a"), call("Release", "a")] == [OK, OK]
    assert call("Hold", "b") is REJECTED, "it arrived after its compensation"
    assert call("Hold", "c") is REJECTED, "a rejection is permanent"
    assert call("Hold", "d") is OK
