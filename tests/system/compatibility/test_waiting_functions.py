"""This SDK and coordinator finish the saga functions that a release left waiting."""

import pytest

from tests.support.release import RELEASES, call_under, release_tree, releases_since
from tests.system.compatibility import unseen_signals
from tests.system.compatibility.journal import calls_of
from tests.system.compatibility.waiting_functions import play

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

RELEASED_CALLS = ["charge expired", "reserve cup", "reserve tea"]


@pytest.mark.sampled
@pytest.mark.parametrize("release", releases_since("0.6.0"))
async def test_released_history_replays_without_repeating_a_step(release, ledger_url, restore):
    restore(release, "functions", ledger_url)
    assert sorted(calls_of("paid")) == sorted(calls_of("aborted")) == RELEASED_CALLS

    await play("finish", ledger_url)

    assert calls_of("paid")[len(RELEASED_CALLS) :] == ["charge visa"]
    assert sorted(calls_of("aborted")[len(RELEASED_CALLS) :]) == ["apologize", "release CUP", "release TEA"]


async def test_history_keeps_what_an_older_release_did_with_an_unseen_signal(tmp_path):
    """The dropped task's payment was still unseen at the upgrade, so the next wait gets it.

    The dump of 0.12.0 has no such history, so the test runs that release's code to write one.
    """
    url = f"sqlite:///{tmp_path / 'ledger.db'}"
    await call_under(release_tree(RELEASES["0.12.0"]), unseen_signals.begin, url)

    payments = await unseen_signals.finish(url)

    assert payments == {"cancel": [1, 2], "cancel_and_await": [1, 2, 3], "drop": [2, 1]}
