"""A short run of `make agent-trees`."""

import pytest

from tests.sdk.adk.world import replay_command, run_seed

REGRESSIONS = (106, 133, 141, 225, 290, 530, 554, 957)
"""Seeds beyond the short run that have found a defect."""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", REGRESSIONS)
def test_seed_that_found_a_defect_passes(seed):
    assert run_seed(seed).problems == [], replay_command(seed)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("first", range(0, 80, 20))
def test_generated_agent_trees_tell_the_truth(first):
    worlds = {seed: run_seed(seed) for seed in range(first, first + 20)}
    assert {replay_command(seed): each.problems for seed, each in worlds.items() if each.problems} == {}
    assert all(any(each.counts[name] for each in worlds.values()) for name in ("committed", "compensated", "kills"))
