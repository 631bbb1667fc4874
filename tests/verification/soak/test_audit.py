"""The soak test's audit counts each kind of failure."""

from collections import Counter

import pytest

from tests.verification.soak.accounts import Transfer
from tests.verification.soak.audit import Mail, audit, audit_backlog, audit_transfers, idle_writes, sent_mails

pytestmark = pytest.mark.unit


def test_each_kind_of_failure_is_counted():
    outcomes = {
        "sale-1": ("unknown", "DeadLetter"),
        "sale-10": ("unknown", "DeadLetter"),
        "sale-2": ("good", "Committed"),
        "sale-3": ("good", "Compensated"),
    }
    runs = "sale-1 hold\nsale-10 hold\nsale-2 hold\nsale-2 hold\nsale-2 pay\n"
    log = "INFO:amends:dead letter opened sale-1\nWARNING:amends:retrying sale-1\nWARNING:amends:dead letter sale-10"
    figures, wrong = audit(outcomes, runs, log)
    assert figures == {"sagas": 4, "repeated": 1, "needless_rollbacks": 1, "unannounced": 1}
    assert wrong == ["sale-3 with a good card ran [] and ended as Compensated"]


@pytest.mark.parametrize(
    ("state", "parked", "sent_counts", "expected"),
    [
        ("RUNNING", False, (0, 0), (0, [])),
        ("COMMITTED", False, (0, 1), (0, [])),
        ("RUNNING", True, (1, 1), (0, [])),
        ("RUNNING", True, (0, 0), (1, [])),
        ("RUNNING", True, (0, 1), (0, ["m is parked with sent=1"])),
        ("RUNNING", False, (1, 1), (0, ["m is RUNNING with sent=1"])),
        ("COMMITTED", False, (0, 0), (0, ["m is COMMITTED with sent=0"])),
        ("COMMITTED", False, (1, 2), (0, ["m is COMMITTED with sent=2"])),
        ("COMPENSATED", False, (0, 0), (0, ["m is COMPENSATED with sent=0"])),
    ],
)
def test_backlog_audit_judges_a_mail(state, parked, sent_counts, expected):
    before_restart, in_all = (Counter(m=count) for count in sent_counts)
    assert audit_backlog(["m"], {"m": Mail(state, parked, 1)}, in_all, before_restart) == expected


def test_backlog_audit_reports_a_lost_saga():
    assert audit_backlog(["m"], {}, Counter(), Counter()) == (0, ["m is missing with sent=0"])


def test_idle_writes_count_only_unsent_mails():
    before = dict.fromkeys(("sent", "quiet", "rewritten"), Mail("RUNNING", parked=False, write_count=2))
    after = before | {name: before[name]._replace(write_count=5) for name in ("sent", "rewritten")}
    assert idle_writes(before, after, sent_mails("sent mail\nrewritten hold\n")) == 3


@pytest.mark.parametrize(
    ("valid", "outcome", "moved", "needless_rollbacks", "wrong_balances", "wrong_count"),
    [
        (True, "Committed", 5, 0, 0, 0),
        (False, "Compensated", 0, 0, 0, 0),
        (True, "Compensated", 0, 1, 0, 1),
        (True, "Committed", 10, 0, 2, 2),
        (False, "Compensated", 5, 0, 2, 2),
        (False, "Committed", 5, 0, 0, 1),
    ],
)
def test_contention_audit_judges_a_transfer(valid, outcome, moved, needless_rollbacks, wrong_balances, wrong_count):
    transfers = {"t": Transfer(source=0, target=1, amount=5, valid=valid)}
    figures, wrong = audit_transfers(transfers, {"t": outcome}, {0: -moved, 1: moved, 2: 0})
    assert figures == Counter(sagas=1, needless_rollbacks=needless_rollbacks, wrong_balances=wrong_balances)
    assert len(wrong) == wrong_count


def test_contention_audit_reports_an_unfinished_transfer():
    figures, wrong = audit_transfers({"t": Transfer(source=0, target=1, amount=5, valid=True)}, {}, {0: 0, 1: 0})
    assert figures["sagas"] == 0
    assert wrong == ["t is Unfinished instead of Committed"]
