"""Runs the example of the MySQL guide."""

from tests.support import mysql
from tests.support.docs.pages import DOCS, named_files

pytestmark = mysql.ONLY

REDEEM_TWICE = """
from datetime import timedelta

from sqlalchemy import text

import amends
from amends import SyncRunningSaga, barrier
from loyalty import engine, loyalty, spend


@loyalty.saga(timeout=timedelta(minutes=5))
def redeem(saga: SyncRunningSaga, customer: str, points: int) -> None:
    saga.pivot(spend(customer, points))


barrier.TABLES.create_all(engine)
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE account (customer VARCHAR(50) PRIMARY KEY, points INT)"))
    connection.execute(text("INSERT INTO account VALUES ('ann', 15)"))

with amends.embedded_sync("sqlite:///sagas.db", services=[loyalty], name="loyalty") as client:
    for _ in range(2):
        print(type(client.start(redeem("ann", 10)).wait()).__name__)
"""


def test_second_saga_finds_too_few_points(terminal, postgres_database):
    terminal.environment["DATABASE_URL"] = postgres_database
    terminal.write("loyalty.py", named_files(DOCS / "guides" / "mysql.md")["loyalty.py"])
    terminal.write("redeem.py", REDEEM_TWICE)

    assert terminal.run("python redeem.py").endswith("Committed\nCompensated\n")
