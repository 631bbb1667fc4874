"""Gives each test an empty database and a bank with default behaviour."""

import pytest

from agent_shop.database import Base, open_database, sessions
from amends import barrier
from tests.sdk.barrier.sagas.bank import BANK
from tests.support.engines import skip_fsync, sqlite_file


def create_tables(engine):
    Base.metadata.create_all(engine)
    barrier.TABLES.create_all(engine)


@pytest.fixture(autouse=True)
def bank(tmp_path):
    BANK.__init__()
    sqlite_file(tmp_path / "bank.db", create_tables)
    with open_database(tmp_path / "bank.db"):
        engine = sessions.kw["bind"]
        skip_fsync(engine)
        engine.dispose()  # Its first connection is already open.
        yield BANK
