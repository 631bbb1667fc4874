"""A saga function sees its steps, timers and signals as plain asyncio shows them, wherever its runs end."""

from random import Random

import pytest

from amends._functions.runs.coordinator import HandOverError
from amends._functions.worker import _RunSession
from tests.verification.plain_asyncio.comparison import differences
from tests.verification.plain_asyncio.oracle import draw_without_ties
from tests.verification.plain_asyncio.programs import draw_cancelling_program, draw_program
from tests.verification.plain_asyncio.rehearsed import rehearse

pytestmark = pytest.mark.virtual_time

SEEDS = [
    *range(3),
    *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 50)),
    *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(50, 300)),
]


def with_replays(request, random, probability):
    """Make a request end its run at random, before it is sent or before the run sees its response."""

    async def interrupted(*arguments, **options):
        if random.random() < probability:
            raise HandOverError
        response = await request(*arguments, **options)
        if random.random() < probability:
            raise HandOverError
        return response

    return interrupted


@pytest.mark.sampled(45)
@pytest.mark.parametrize("replay_probability", [0, 0.08])
@pytest.mark.parametrize("seed", SEEDS)
def test_function_matches_plain_asyncio(seed, replay_probability, monkeypatch):
    random = Random(seed)
    draw = draw_cancelling_program if seed % 5 == 4 else draw_program
    program, expected = draw_without_ties(random, draw=draw)

    for name in ("execute", "listen"):
        monkeypatch.setattr(_RunSession, name, with_replays(getattr(_RunSession, name), random, replay_probability))
    observed = rehearse(program)
    print(program, expected, observed.timeline, sep="\n")  # noqa: T201 - pytest shows this after a failure

    assert list(differences(expected, observed)) == []
    if program.follows_the_guides:
        assert observed.reports == []
