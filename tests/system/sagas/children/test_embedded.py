"""Parents and handlers in embedded mode on SQLite, through the blocking client."""

from datetime import timedelta

import pytest

import amends
from amends import Committed, CompensationFailed, Retry
from tests.support.waiting import eventually_blocking
from tests.system.sagas.children.depot import OSLO, TWO_PARCELS, Delivery, Depot, delivered, order, ship

TIMEOUT = timedelta(seconds=60)


def test_children_continue_after_a_restart(tmp_path):
    url = f"sqlite:///{tmp_path / 'sagas.db'}"
    depot = Depot()

    with amends.embedded_sync(url, services=[depot]) as sagas:
        handle = sagas.start(order, TWO_PARCELS, saga_id="o")
        handle.child(ship, 0, timeout=TIMEOUT).signal(delivered, Delivery())
    with amends.embedded_sync(url, services=[depot]) as sagas:
        handle = sagas.handle(order, "o")
        handle.child(ship, 1, timeout=TIMEOUT).signal(delivered, Delivery())

        assert isinstance(handle.wait(TIMEOUT), Committed)
        assert {saga.saga_id: saga.parent_saga_id for saga in sagas.list()} == {
            "o": "",
            "o~ship.0": "o",
            "o~ship.1": "o",
        }
        assert [saga.saga_id for saga in sagas.list(without_parent=True)] == ["o"]
        assert sorted(saga.saga_id for saga in sagas.list(parent="o", page_size=1)) == ["o~ship.0", "o~ship.1"]

    assert depot.counts == {"booked Oslo": 1, "booked Rome": 1}


def test_an_open_saga_calls_its_handler(tmp_path):
    depot = Depot()
    depot.is_frozen = True
    with amends.embedded_sync(f"sqlite:///{tmp_path / 'sagas.db'}", services=[depot]) as sagas:
        with sagas.open("s", on_dead_letter=Depot.page) as saga:
            saga.call("book", Depot.book(OSLO), compensation_retry=Retry(maximum_refusal_count=1))
            assert isinstance(saga.abort(), CompensationFailed)
        eventually_blocking(lambda: depot.letters, what="the handler")
    assert [(letter.saga_id, letter.error_reason) for letter in depot.letters.values()] == [("s", "FROZEN")]


@pytest.mark.slow
@pytest.mark.invariant("S9")
def test_deleted_family_runs_again_with_new_children(tmp_path):
    settings = {"retention_s": 2, "delete_after_s": 2.5, "sweep_interval_s": 0.1}
    starts = []

    with amends.embedded_sync(f"sqlite:///{tmp_path / 'sagas.db'}", services=[Depot()], settings=settings) as sagas:
        for _ in range(2):
            handle = sagas.start(order, TWO_PARCELS, saga_id="o")
            children = [handle.child(ship, index, timeout=TIMEOUT) for index in range(2)]
            starts.append(children[0].get().create_time)
            for child in children:
                child.signal(delivered, Delivery())
            assert isinstance(handle.wait(TIMEOUT), Committed)
            eventually_blocking(lambda: not list(sagas.list()), what="the family is deleted")

    assert starts[0] != starts[1]
