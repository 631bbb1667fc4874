"""The log explains a rejection that follows an unknown outcome. The saga's failure has no advice."""

from datetime import timedelta

import pytest

import amends

pytestmark = pytest.mark.slow

cards = amends.Service("distrusted.Cards", barrier=False)
THRICE = amends.Retry(initial_delay=timedelta(milliseconds=10), maximum_attempts=3)


@cards.step(retry=THRICE)
async def charge(fails_first: bool) -> None:
    if fails_first and amends.current_step().attempt == 1:
        raise ConnectionError
    raise amends.Rejected("declined")


@charge.compensate
async def refund() -> None: ...


@cards.saga(timeout=timedelta(minutes=5))
async def pay(saga: amends.RunningSaga, fails_first: bool) -> None:
    await saga.call(charge(fails_first))


@cards.saga(timeout=timedelta(minutes=5))
async def pay_behind_barrier(saga: amends.RunningSaga) -> None:
    await saga.call(charge(fails_first=True), guarantee=amends.Guarantee.BARRIER)


@cards.step(retry=THRICE)
async def charge_with_lookup() -> str:
    if amends.current_step().attempt == 1:
        raise ConnectionError
    raise amends.Rejected("declined")


@charge_with_lookup.lookup
async def find_charge() -> str | None:
    return "charge-1"


@cards.saga(timeout=timedelta(minutes=5))
async def pay_with_lookup(saga: amends.RunningSaga) -> None:
    await saga.pivot(charge_with_lookup())


def distrust_lines(caplog):
    return [message for message in caplog.messages if "rejection not trusted" in message]


async def test_only_a_distrusted_rejection_is_explained_and_it_is_logged_once(caplog, tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", name="shop", services=[cards]) as client:
        trusted = await client.run(pay(fails_first=False))
        assert trusted.failure.message == "declined"
        assert "not trusted" not in caplog.text
        distrusted = await client.run(pay(fails_first=True))

    assert distrusted.failure.message == "declined"
    (line,) = distrust_lines(caplog)
    assert "declined (this rejection is not trusted, because an earlier attempt" in line
    assert "lookup=" in line
    assert "sealed=" in line
    assert "never for an error about a reused key" in line
    assert "barrier" not in line


async def test_step_with_a_barrier_is_told_to_move_its_check(caplog, tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", name="shop", services=[cards]) as client:
        await client.run(pay_behind_barrier())

    (line,) = distrust_lines(caplog)
    assert "move that check inside the block" in line


async def test_step_with_a_lookup_is_not_told_to_add_one(caplog, tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", name="shop", services=[cards]) as client:
        await client.run(pay_with_lookup())

    (line,) = distrust_lines(caplog)
    assert "lookup=" not in line
    assert "sealed=" in line
