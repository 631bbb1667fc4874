"""The log and the saga's failure explain a rejection that follows an unknown outcome."""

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


async def test_only_a_distrusted_rejection_is_explained_and_it_is_logged_once(caplog, tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", name="shop", services=[cards]) as client:
        trusted = await client.run(pay(fails_first=False))
        assert trusted.failure.message == "declined"
        assert "not trusted" not in caplog.text
        distrusted = await client.run(pay(fails_first=True))

    (line,) = [message for message in caplog.messages if "rejection not trusted" in message]
    for text in (line, distrusted.failure.message):
        assert "declined (this rejection is not trusted, because an earlier attempt" in text
        assert "lookup=" in text
        assert "sealed=" in text
        assert "never for an error about a reused key" in text
        assert "barrier" not in text


async def test_step_with_a_barrier_is_told_to_move_its_check(tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", name="shop", services=[cards]) as client:
        end = await client.run(pay_behind_barrier())
    assert "move that check inside the block" in end.failure.message
