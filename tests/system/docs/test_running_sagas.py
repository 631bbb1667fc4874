"""Runs the guides to retries and to starting sagas, and the recipes, on the store's checkout."""

import sqlite3
from contextlib import closing

from tests.support.docs.pages import DOCS

FUNCTIONS = DOCS / "guides" / "saga-functions.md"
RUNNING = DOCS / "guides" / "running-sagas.md"
RECIPES = DOCS / "guides" / "recipes.md"

START_BY_NAME = """
from amends import SyncSagaClient
from demo.OrdersCheckoutInput_pb2 import OrdersCheckoutInput

with SyncSagaClient("localhost:7070") as client:
    order = OrdersCheckoutInput(skus=["tea"], card="visa")
    print(client.run("checkout", order, saga_id="order-9", output=str).output)
"""


def totals(terminal):
    with closing(sqlite3.connect(terminal.folder / "store.db")) as connection:
        return dict(connection.execute("SELECT account, sum(amount) FROM entry GROUP BY 1"))


def test_checkout_commits_once_rolls_back_and_starts_by_name(terminal):
    terminal.copy(FUNCTIONS)
    terminal.follow(RUNNING)["python worker.py &"].wait_for("Sorry, your order failed.")
    assert totals(terminal) == {"tea": 1, "cup": 1, "cents": 1000}

    terminal.run("amends export checkout.py --out protos")
    terminal.run("amends generate -I protos protos/demo/OrdersCheckoutInput.proto")
    terminal.write("by_name.py", START_BY_NAME)
    assert terminal.run("python by_name.py") == "paid 500\n"


def test_another_try_charges_once(terminal):
    terminal.copy(FUNCTIONS, RUNNING)
    jobs = terminal.follow(RECIPES)
    assert terminal.run("python try_again.py") == jobs["python try_again.py"].output
    assert totals(terminal) == {"tea": 1, "cents": 500}
