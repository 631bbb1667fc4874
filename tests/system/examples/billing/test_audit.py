"""Shows that each kind of error in the provider's records fails the billing demo."""

import pytest

from billing.fake_provider import DECLINED_CARD, Attempt, FakeProvider, Transfer
from tools.demos.billing.audit import Expectation, report


def charge(month, month_count=1, *, card="valid", arrival_s=0):
    return Attempt("club", month, month_count, 900, card, arrival_s)


def audit(attempts, payout_ids="abc"):
    provider = FakeProvider()
    provider.attempts = attempts
    provider.transfers = [Transfer(payout_id, 900) for payout_id in payout_ids]
    return report(provider, {"club": Expectation(month_count=3, cancelled_s=10)})


CORRECT = [charge(0), charge(1, card=DECLINED_CARD), charge(1, 12), charge(13)]


def test_correct_records_pass(capsys):
    assert audit(CORRECT) == 0
    last_line = "billing: renewals=2 charged_twice=0 charged_after_cancel=0 missed=0 payouts_repeated=0\n"
    assert capsys.readouterr().out == last_line


@pytest.mark.parametrize(
    ("attempts", "payout_ids", "finding"),
    [
        ([*CORRECT, charge(5)], "abcd", "charged_twice=1"),
        ([*CORRECT, charge(14, card=DECLINED_CARD, arrival_s=11)], "abc", "charged_after_cancel=1"),
        ([*CORRECT, charge(15)], "abcd", "missed=1"),
        ([], "", "missed=3"),
        (CORRECT, "abb", "payouts_repeated=1"),
        (CORRECT, "abcd", "the charges minus the payouts are -900 cents"),
    ],
)
def test_one_error_fails_the_audit(capsys, attempts, payout_ids, finding):
    assert audit(attempts, payout_ids) == 1
    assert finding in capsys.readouterr().out
