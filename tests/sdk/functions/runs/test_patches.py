"""A function is edited while its saga runs. Setting `code.release` stands for a deployment."""

import asyncio
from contextlib import suppress
from itertools import product
from types import SimpleNamespace

import pytest

from amends import Committed, Retry, RunningSaga, StepFailed, SyncRunningSaga
from tests.sdk.functions.shop import MINUTE, Item, at
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

RELEASES = ("old", "patched", "retired", "clean")
CANNOT_REPLAY = {
    "old": ("retired", "clean"),
    "patched": ("old", "clean"),
    "retired": ("old",),
    "clean": ("old", "patched"),
}
"""By the release that has taken a saga past the edit."""


@pytest.fixture
def code():
    return SimpleNamespace(release="old")


def is_edited(saga, code):
    if code.release == "patched":
        return saga.patched("edit")
    if code.release == "retired":
        saga.retire_patch("edit")
    return code.release != "old"


@pytest.mark.parametrize(("first", "second"), list(product(RELEASES, repeat=2)))
@on_virtual_time
async def test_saga_keeps_its_branch_or_calls_nothing(shop, code, first, second):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("before", MINUTE)
        await saga.call("work", shop.do("new" if is_edited(saga, code) else "old"))
        await saga.sleep("after", MINUTE)
        await saga.pivot("pay", shop.do("pay"))

    async with shop.started(flow) as handle:
        await at(30)
        code.release = first
        await at(90)
        code.release = second
        await at(150)
        letters = (await handle.get()).dead_letters

    branch = "old" if first == "old" else "new"
    if second in CANNOT_REPLAY[first]:
        assert shop.log == [branch]
        assert ("needs code that reaches saga.patched('edit')" in letters[0].last_error) == (first == "patched")
    else:
        assert shop.log == [branch, "pay"]
        assert list(letters) == []


@pytest.mark.parametrize(("deploy_s", "branch"), [(30, "new"), (90, "old")])
@on_virtual_time
async def test_first_answer_holds_for_a_whole_loop(shop, code, deploy_s, branch):
    @shop.saga()
    def flow(saga: SyncRunningSaga, item: Item) -> None:
        for _ in range(3):
            saga.sleep("pause", MINUTE)
            saga.call("work", shop.do("new" if is_edited(saga, code) else "old"))

    async with shop.started(flow) as handle:
        await at(deploy_s)
        code.release = "patched"
        assert isinstance(await shop.end(handle), Committed)
    assert shop.log == [branch] * 3


@on_virtual_time
async def test_patches_in_parallel_branches_replay(shop):
    async def branch(saga, name, takes_s):
        await saga.call(name, shop.do(name, takes_s))
        answer = saga.patched(name)
        await saga.sleep("pause", MINUTE)
        return answer

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Item:
        return Item(str(await asyncio.gather(branch(saga, "slow", 20), branch(saga, "fast", 0))))

    assert (await shop.run(flow)).output == Item("[True, True]")


@on_virtual_time
async def test_error_names_its_step_during_the_next_run_and_ends_with_the_fix(shop, code):
    @shop.saga(retry=Retry())
    async def flow(saga: RunningSaga, item: Item) -> None:
        await asyncio.gather(saga.sleep(code.release, MINUTE))
        await saga.sleep("after", 10 * MINUTE)

    async with shop.started(flow) as handle:
        await at(30)
        code.release = "renamed"
        for second in range(75, 100, 3):
            await at(second)
            assert "step 'old'" in (await handle.get()).function_error

        code.release = "old"
        await at(200)
        assert not any(intent.last_error for intent in (await handle.get()).intents)


@on_virtual_time
async def test_failure_that_a_marker_has_followed_keeps_its_outcome(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        try:
            await saga.try_call("extend", shop.do("extend", is_refused=True))
        except StepFailed:
            saga.patched("edit")
            raise

    assert (await shop.dead_letter(flow)).step == "amends_run"


@pytest.mark.parametrize(
    ("names", "error"),
    [(["Fraud check"], "invalid patch name"), ([f"edit_{number}" for number in range(101)], "limit of 100 patches")],
)
@on_virtual_time
async def test_bad_patch_fails_the_run_before_any_step(shop, names, error):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        with suppress(Exception):
            for name in names:
                saga.patched(name)
        await saga.pivot("pay", shop.do("pay"))

    assert error in (await shop.dead_letter(flow)).last_error
    assert shop.log == []
