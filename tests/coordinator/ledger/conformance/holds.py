"""Sample holds and their audit entries."""

from dataclasses import replace

from amends_coordinator.ports.ledger.holds import Hold, HoldKey, HoldScope
from tests.support.ledger.commands import entry
from tests.support.ledger.sagas import after

KEY = HoldKey(HoldScope.PARTICIPANT, "payments")
HOLD = Hold(key=KEY, reason="maintenance", actor="operator", claimed_actor="", created_time=after(1))
RESTORE = replace(HOLD, key=HoldKey(HoldScope.EVERYTHING), created_time=after(5_000), after_restore=True)


def audit(number):
    return replace(entry("", number), saga_id=None)
