"""Storing holds with their audit entries."""

from dataclasses import replace

from amends_coordinator.ports.ledger.holds import Hold, HoldKey, HoldScope
from tests.support.ledger.commands import entry
from tests.support.ledger.sagas import after

KEY = HoldKey(HoldScope.PARTICIPANT, "payments")
HOLD = Hold(key=KEY, reason="maintenance", actor="operator", claimed_actor="", created_time=after(1))


def audit(number):
    return replace(entry("", number), saga_id=None)


async def test_only_changes_are_audited(ledger):
    other = replace(HOLD, key=KEY._replace(scope=HoldScope.DEFINITION), created_time=after(2))
    for number, hold in enumerate((HOLD, replace(HOLD, reason="again"), other), start=1):
        await ledger.place_hold(hold, audit(number))
    assert await ledger.list_holds() == [HOLD, other]
    assert [await ledger.release_hold(KEY, audit(number)) for number in (4, 5)] == [True, False]
    assert await ledger.list_holds() == [other]
    assert (await ledger.list_audit_entries(None, limit=9, before=None)).entries == (audit(4), audit(3), audit(1))


async def test_resent_write_does_not_undo_a_later_one(ledger):
    await ledger.place_hold(HOLD, audit(1))
    await ledger.release_hold(KEY, audit(2))
    await ledger.place_hold(HOLD, audit(1))
    assert await ledger.list_holds() == []
    await ledger.place_hold(HOLD, audit(3))
    assert await ledger.release_hold(KEY, audit(2))
    assert await ledger.list_holds() == [HOLD]
