"""During an upgrade from 0.11.0, stored definitions and older workers keep their retries, and `NONE` is respected."""

import pytest

from amends_coordinator.ledger.factory import upgrade
from tests.support.release import CHECKOUT, call_under, python_path
from tests.support.scenarios.processes import coordinator
from tests.system.compatibility.repeats import begin_order, finish_order, pay_as_a_worker

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.invariant("S16")]


async def hand_over(url, calls, first_tree, second_tree, first_attempt, guarantee=None):
    """Begin an order under one release, and let another take it over. Return its end and the number of its calls."""
    await call_under(first_tree, begin_order, url, calls, first_attempt, guarantee)
    end = await call_under(second_tree, finish_order, url, calls)
    return end, len(calls.read_text().splitlines())


async def results_of_worker(folder, node_tree, worker_tree, barrier):
    folder.mkdir()
    node = coordinator(folder, PYTHONPATH=python_path(node_tree))
    await node.start()
    try:
        return await call_under(worker_tree, pay_as_a_worker, node.address, barrier)
    finally:
        await node.kill()


@pytest.mark.sampled(1)
async def test_stored_definition_keeps_the_key_that_was_its_default(release_0_11_0, ledger_url, tmp_path):
    assert await hand_over(ledger_url, tmp_path / "calls", release_0_11_0, CHECKOUT, "crash") == ("committed", 2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_attempt", ["crash", "fail"])
async def test_retry_that_an_older_node_has_left_is_not_sent(release_0_11_0, ledger_url, tmp_path, first_attempt):
    result = await hand_over(ledger_url, tmp_path / "calls", release_0_11_0, CHECKOUT, first_attempt, "NONE")

    assert result == ("parked", 1)


async def test_undeclared_method_is_not_sent_again_after_a_crash(tmp_path):
    url = f"sqlite:///{tmp_path}/ledger.db"

    assert await hand_over(url, tmp_path / "calls", CHECKOUT, CHECKOUT, "crash") == ("parked", 1)


async def test_older_node_that_repeats_an_undeclared_method_marks_the_saga(release_0_11_0, postgres_database, tmp_path):
    """It reads the stored `NONE`, and treats it as it always has."""
    upgrade(postgres_database)

    result = await hand_over(postgres_database, tmp_path / "calls", CHECKOUT, release_0_11_0, "crash")

    assert result == ("unproven", 2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("barrier", ["none", "database"])
async def test_older_worker_keeps_its_retries_and_versions(release_0_11_0, tmp_path, barrier):
    before = await results_of_worker(tmp_path / "before", release_0_11_0, release_0_11_0, barrier)
    during = await results_of_worker(tmp_path / "during", CHECKOUT, release_0_11_0, barrier)

    assert [end for end, _version in during] == ["Committed", "Committed"]
    assert during == before


async def test_service_without_a_barrier_keeps_its_retries_and_versions(release_0_11_0, tmp_path):
    before = await results_of_worker(tmp_path / "before", release_0_11_0, release_0_11_0, "false")
    after = await results_of_worker(tmp_path / "after", CHECKOUT, CHECKOUT, "false")

    assert [end for end, _version in after] == ["Committed", "Committed"]
    assert after == before
