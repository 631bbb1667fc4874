"""Rejections that a barrier replays after a lost reply (S4)."""

import pytest

from agent_shop.database import open_database, sessions
from amends import Guarantee, Rejected, Saga, Service, barrier
from amends.testing import NoFault, Rehearsal, run
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.states import Outcome
from tests.support.participant.bank import Charge, Script

guarded = Service("requests.Guarded", guarantee=Guarantee.BARRIER)


@guarded.step
def charge(script: Script) -> Charge:
    with barrier.transaction(sessions):
        if script.attempts:
            raise Rejected("no funds", metadata={"balance": "12 €"})
        return Charge(declined=True)


class LoseFirstReply(NoFault):
    async def call(self, site, send):
        answer = await send()
        return answer if site.attempt > 1 else AttemptResult(outcome=Outcome.UNKNOWN)


@pytest.mark.parametrize(
    ("script", "expected"), [([], ("RESPONSE_REJECTED", {})), (["reject"], ("REJECTED", {"balance": "12 €"}))]
)
def test_replayed_rejection_settles_the_pivot(tmp_path, script, expected):
    saga = Saga("s", input=Script)
    saga.pivot("charge", charge(saga.input), rejected_if=lambda response: response.declined)

    async def main():
        async with Rehearsal({"bank": [guarded]}, fault=LoseFirstReply()) as rehearsal:
            return await rehearsal.run(saga, Script(script))

    with open_database(tmp_path / "bank.db"):
        end = run(main)
    assert (end.reason, end.failure.metadata) == expected
    assert not end.unproven
