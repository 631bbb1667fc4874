"""The log explains a rejection that follows an unknown outcome. The saga's failure has no advice."""

from datetime import timedelta

import pytest

import amends
from amends.testing import OperatorRequiredError, Rehearsal
from tests.support.virtual_time import on_virtual_time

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
    return None


@charge_with_lookup.compensate
async def refund_if_found() -> None: ...


@cards.saga(timeout=timedelta(minutes=5))
async def pay_with_lookup(saga: amends.RunningSaga) -> None:
    await saga.call(charge_with_lookup())


@cards.saga(timeout=timedelta(minutes=5))
async def try_to_pay(saga: amends.RunningSaga, has_lookup: bool) -> None:
    await saga.try_call(charge_with_lookup() if has_lookup else charge(fails_first=True))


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


@pytest.mark.parametrize("has_lookup", [False, True])
@on_virtual_time
async def test_dead_letter_suggests_a_lookup_only_to_a_step_without_one(has_lookup):
    async with Rehearsal({"shop": [cards]}) as rehearsal:
        handle = await rehearsal.client.start(try_to_pay(has_lookup))
        with pytest.raises(OperatorRequiredError):
            await rehearsal.settled(handle.saga_id)
        letter = (await handle.get()).dead_letters[-1]

    assert "the function waits for this step" in letter.last_error
    assert ("give it a lookup" in letter.last_error) != has_lookup
