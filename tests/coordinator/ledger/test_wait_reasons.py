"""Wait reasons keep the strings that released ledgers hold."""

import pytest

from amends_coordinator.ports.ledger import waiting
from amends_coordinator.ports.ledger.holds import HoldKey, HoldScope

pytestmark = pytest.mark.unit

STORED = {
    "": None,
    "bank": waiting.WaitReason(waiting.WaitKind.QUOTA, "bank"),
    "a slot for m.Mail/Send at mail": waiting.WaitReason(waiting.WaitKind.SLOT, "a slot for m.Mail/Send at mail"),
    "on hold (everything)": HoldKey(HoldScope.EVERYTHING).queue,
    "on hold (participant bank)": HoldKey(HoldScope.PARTICIPANT, "bank").queue,
    "(crash suspect)": waiting.SUSPECTED,
    "(crash suspect, isolated)": waiting.ISOLATED,
    "(crash loop)": waiting.CRASH_LOOP,
}


@pytest.mark.parametrize(("column", "reason"), STORED.items())
def test_stored_form(column, reason):
    assert waiting.to_column(reason) == column
    assert waiting.from_column(column) == reason
