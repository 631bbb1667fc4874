"""The retry of a step whose provider stores every answer under its idempotency key."""

import httpx
import pytest

from amends import Committed, Guarantee, RunningSaga, Service
from amends.http import send
from tests.system.sagas.repairs.trips import (
    REPAIR,
    assert_clean_commit,
    outcome,
    pay,
    refusal,
    rehearsed,
    retry,
    start_and_stop,
    trouble,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

hotels = Service("repair.Hotels", api=Guarantee.KEY)
answers = {}
bookings = set()


def provider(request):
    if request.method == "DELETE":
        bookings.discard(request.url.path.removeprefix("/bookings/"))
        return httpx.Response(204)

    key = request.headers["Idempotency-Key"]
    if key not in answers:
        answers[key] = 422 if "sold out" in trouble else 201
        if answers[key] == 201:
            bookings.add(key)
    return httpx.Response(502 if "lost replies" in trouble else answers[key], json={"id": key})


def api():
    return httpx.AsyncClient(base_url="http://hotels.test", transport=httpx.MockTransport(provider))


@hotels.step
async def reserve() -> str:
    response = await send(api(), "POST", "/bookings", json={}, rejected={422: "SOLD_OUT"})
    return response.json()["id"]


@reserve.compensate
async def release(response: str) -> None:
    await send(api(), "DELETE", f"/bookings/{response}")


@hotels.saga(**REPAIR)
async def stay(saga: RunningSaga) -> str:
    booking = await saga.call(reserve())
    await saga.pivot(pay())
    return booking


async def stop(rehearsal, cause):
    answers.clear()
    bookings.clear()
    handle, _ = await start_and_stop(rehearsal, stay(), cause)
    return handle


@pytest.mark.parametrize(
    ("cause", "steps", "key_count"), [("sold out", [], 2), ("lost replies", [], 1), ("refuse pay", ["reserve"], 2)]
)
@rehearsed(hotels)
async def test_one_booking_remains_after_a_retry(rehearsal, cause, steps, key_count):
    handle = await stop(rehearsal, cause)

    await retry(rehearsal, from_steps=steps)

    await assert_clean_commit(handle)
    assert bookings == {await handle.result()}
    assert len(answers) == key_count


@rehearsed(hotels)
async def test_a_forced_rewind_finds_the_booking_whose_reply_was_lost(rehearsal):
    handle = await stop(rehearsal, "lost replies")
    assert "--force" in await refusal(retry(rehearsal, from_steps=["reserve"]))

    await retry(rehearsal, from_steps=["reserve"], forced=True)

    result = await outcome(handle)
    assert isinstance(result, Committed)
    assert result.unproven
    assert bookings == {result.output}
    assert len(answers) == 2
