"""A saga that needs an operator says so."""

import asyncio
import re
import shlex
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest
from typer.testing import CliRunner

import amends
from amends.cli.app import app
from tests.sdk.embedded.shop import BOUND, QUICK, SERVICES, Order, hung_process, pay, reserve
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def warnings(caplog, logger):
    found = (each.getMessage() for each in caplog.records if (each.name, each.levelname) == (logger, "WARNING"))
    return [message for message in found if "dead letter" in message]


async def test_dead_letter_is_announced_with_a_command_that_repairs_it(url, caplog):
    service = amends.Service("embedded.Buggy", barrier=False)
    prices = {}

    @service.step
    def charge(order: Order) -> None:
        prices.pop(order.card)

    saga = amends.Saga("buggy", input=Order)
    saga.pivot("charge", charge(saga.input), retry=amends.Retry(maximum_attempts=1))

    async with amends.embedded(url, services=[service]) as client:
        handle = await client.start(saga, Order(), saga_id="one")
        await eventually(lambda: warnings(caplog, "amends.coordinator"), what="the warning")
        for _ in range(2):
            with pytest.raises(amends.WaitTimeoutError) as timeout:
                await handle.wait(timedelta(milliseconds=10))

        [logged] = warnings(caplog, "amends.coordinator")
        [noticed] = warnings(caplog, "amends.client")
        for text in (logged, noticed, str(timeout.value)):
            assert re.search(r"KeyError.*`amends deadletter retry one/charge/action/1 ", text)
            assert amends.embedded_address(url) in text  # It survives the restart that fixes the bug.

        prices["good"] = 1
        command = shlex.split(logged.split("`")[1])
        assert (await asyncio.to_thread(CliRunner().invoke, app, command[1:])).exit_code == 0
        assert isinstance(await handle.wait(BOUND), amends.Committed)


async def test_client_driven_saga_names_its_dead_letter(url, caplog):
    service = amends.Service("embedded.BuggyCommit", barrier=False)

    @service.step
    def ship(order: Order) -> None:
        raise KeyError(order.card)

    async def commit():
        async with client.open(saga_id="one", resume=True, wait_timeout=timedelta(milliseconds=10)) as saga:
            await saga.commit(pivot=saga.defer("ship", ship(Order()), retry=amends.Retry(maximum_attempts=1)))

    async with amends.embedded(url, services=[service]) as client:
        with pytest.raises(amends.WaitTimeoutError):
            await commit()
        await eventually(lambda: warnings(caplog, "amends.coordinator"), what="the dead letter")
        with pytest.raises(amends.WaitTimeoutError, match="dead letter one/ship/action/1"):
            await commit()
    assert len(warnings(caplog, "amends.client")) == 1


async def test_saga_with_any_damaged_column_ends_or_is_announced_after_a_crash(url, tmp_path, caplog):
    """L1: each saga has a call in flight, and text in one column."""
    buy = amends.Saga("buy", input=Order)
    buy.step("reserve", reserve(buy.input))
    buy.pivot("pay", pay(buy.input), timeout=BOUND)  # A retry would end the saga before the crash.

    with closing(sqlite3.connect(tmp_path / "crashed.db", isolation_level=None)) as crashed:
        async with amends.embedded(url, services=SERVICES, settings={"stop_grace_s": 0.1}) as client:
            with closing(sqlite3.connect(tmp_path / "sagas.db")) as live:
                columns = "SELECT ?1 || '-' || name FROM pragma_table_info(?1) WHERE name NOT IN ('id', 'saga_id')"
                ids = [name for table in ("saga", "intent") for (name,) in live.execute(columns, [table])]
                ids = sorted(set(ids) - {"intent-method", "intent-participant"})  # Any name is valid: "call not sent".

                await asyncio.gather(*(client.start(buy, Order(gate=f"{tmp_path}/{n}"), saga_id=n) for n in ids))
                await eventually(lambda: all(hung_process(tmp_path / each) for each in ids), what="calls in flight")
                live.backup(crashed)

        for saga_id in ids:
            table, column = saga_id.split("-")
            key = "id" if table == "saga" else "step = 'pay' AND saga_id"
            crashed.execute(f"UPDATE {table} SET {column} = 'damaged' WHERE {key} = ?", [saga_id])

        def silent():
            ended = {name for (name,) in crashed.execute("SELECT id FROM saga WHERE state = 'COMMITTED'")}
            logged = str(warnings(caplog, "amends.coordinator"))
            return [each for each in ids if each not in ended and f"{each}/" not in logged]

        async with amends.embedded(f"sqlite:///{tmp_path}/crashed.db", services=SERVICES, settings=QUICK):
            try:
                await eventually(lambda: not silent(), what="every saga")
            finally:
                assert silent() == []
