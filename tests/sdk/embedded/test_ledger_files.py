"""A SQLite ledger whose file is lost or whose disk is full confirms no work, and says why."""

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy.exc import OperationalError

import amends
from amends import Committed, EmbeddedError
from amends_coordinator.ledger.sql.sqlite.dialect import SqliteDialect
from tests.sdk.embedded.shop import BOUND, QUICK, SERVICES, Order, buy
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def embedded(url):
    return amends.embedded(url, services=SERVICES, settings=QUICK)


def delete(path):
    path.unlink()


def replace(path):
    other = path.with_name("other.db")
    other.touch()
    other.replace(path)


def last_heartbeat(path):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("SELECT max(heartbeat_time) FROM node").fetchone()


def no_space(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize(("lose", "name"), [(delete, "sagas.db"), (replace, "sagas.db"), (delete, "sagas.db-wal")])
async def test_lost_file_stops_the_coordinator(url, tmp_path, caplog, lose, name):
    """S1: a start in a file that no process can open again is not durable."""
    async with embedded(url) as client:
        await client.run(buy, Order())

        lose(tmp_path / name)
        await eventually(lambda: "has stopped" in caplog.text, what="the loss is logged")

        with pytest.raises(EmbeddedError, match=f"{name} was deleted"):
            await client.start(buy, Order())


async def test_separate_coordinator_exits_when_its_file_is_lost(tmp_path):
    node = coordinator(tmp_path, AMENDS_HEARTBEAT_INTERVAL_S="0.2")
    await node.start()
    try:
        delete(tmp_path / "ledger.db")
        assert await node.ended() == 1
    finally:
        await node.kill()

    assert "ledger.db was deleted, moved or replaced" in node.log_text()
    assert "Traceback" not in node.log_text()


async def test_sagas_survive_the_loss_of_the_log(url, tmp_path, caplog):
    async with embedded(url) as client:
        await client.run(buy, Order(), saga_id="order-1")
        delete(tmp_path / "sagas.db-wal")
        await eventually(lambda: "has stopped" in caplog.text, what="the loss is logged")

    async with embedded(url) as client:
        assert isinstance(await client.handle(buy, "order-1").wait(BOUND), Committed)


async def test_another_working_directory_is_no_loss(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with embedded("sqlite:///sagas.db") as client:
        monkeypatch.chdir(tmp_path.parent)
        for _ in range(2):  # The first heartbeat may have begun before the change.
            before = last_heartbeat(tmp_path / "sagas.db")
            await eventually(lambda seen=before: last_heartbeat(tmp_path / "sagas.db") != seen, what="a heartbeat")

        assert isinstance(await client.run(buy, Order()), Committed)


@pytest.mark.parametrize("code", ["SQLITE_FULL", "SQLITE_IOERR_SHMSIZE", "SQLITE_CANTOPEN"])
async def test_start_on_a_full_disk_names_the_disk(url, tmp_path, monkeypatch, code):
    """The planted answers are those of a full tmpfs, which only root could mount."""

    def fail_to_write(*_, **__):
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorname = code
        raise OperationalError("BEGIN IMMEDIATE", None, error)

    monkeypatch.setattr(os, "pwrite", no_space)
    monkeypatch.setattr(SqliteDialect, "begin_write", fail_to_write)

    with pytest.raises(
        EmbeddedError, match=f"{tmp_path}.* the disk is full .* keep all of the ledger's files"
    ) as refusal:
        await embedded(url).__aenter__()

    assert "another file" not in str(refusal.value)


async def test_lock_file_that_a_full_disk_refuses_names_the_disk(url, tmp_path, monkeypatch):
    real_open = os.open

    def open_unless_lock(path, *arguments, **options):
        return no_space() if Path(path).suffix == ".lock" else real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", open_unless_lock)

    with pytest.raises(EmbeddedError, match=f"{tmp_path}.*No space left on device.* its disk must not be full"):
        await embedded(url).__aenter__()
