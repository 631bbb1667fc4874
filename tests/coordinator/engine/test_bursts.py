"""Questions that arrive together share their loads."""

import asyncio
from itertools import count

import pytest

from amends.testing import run
from amends_coordinator.engine.bursts import Bursts

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


@pytest.mark.parametrize(("failing", "expected"), [(0, [1, 2, 2, 2]), (2, [1, None, 3, 3])])
def test_callers_share_only_a_load_that_began_after_they_came(failing, expected):
    bursts = Bursts()
    numbers = count(1)

    async def load():
        number = next(numbers)
        await asyncio.sleep(1)
        if number == failing:
            raise ConnectionError
        return number

    async def main():
        return await asyncio.gather(*(bursts.load("s", load) for _ in range(4)), return_exceptions=True)

    assert [None if isinstance(result, ConnectionError) else result for result in run(main)] == expected
