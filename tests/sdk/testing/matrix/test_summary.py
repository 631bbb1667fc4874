"""Failures are grouped by cause, and an accepted risk hides no other failure."""

import pytest

from amends import DefinitionError
from amends.testing import summarize
from amends.testing.runner import main
from tests.sdk.testing.matrix.accounts import SIGN_UP, Accounts, mails, sign_ups
from tests.sdk.testing.matrix.checkouts import DROPPING, EARLY

LATE = "sign_up/create/action/late-arrival"
LATE_AFTER_MAIL = "sign_up/create/action/duplicate-after-undo"
MANY_MAILS = "sign_up/welcome/action/reply-always-lost"
ONE_MAIL = "sign_up/welcome/action/soft-abort"


def test_one_cause_gets_the_report_of_its_shortest_case():
    summary = summarize(map(SIGN_UP.run, (MANY_MAILS, ONE_MAIL)))

    assert summary.startswith(f"Finding 1 of 1 fails 2 cases. The shortest is:\n{ONE_MAIL}: ")
    assert MANY_MAILS not in summary
    assert "The step welcome has compensation=False" in summary


def test_the_command_reports_the_rarest_cause_first(capsys):
    cases = [f"--case={name}" for name in (LATE, LATE_AFTER_MAIL, ONE_MAIL)]
    assert main([f"{__name__}:SIGN_UP", *cases]) == 1

    output = capsys.readouterr().out
    assert output.count("  replay  ") == 2
    assert "finding 2 (2 cases): sign_up: a request arrives after" in output
    assert "accept_late_requests=['create']" in output


def test_an_accepted_risk_is_counted_and_keeps_the_other_checks():
    matrix = sign_ups(accept_late_requests=["create"])

    assert summarize([matrix.run(LATE)]) == "accepted: 1 case with a late request of create"
    assert "1 mails" in matrix.run(LATE_AFTER_MAIL).findings[0]


def test_a_risk_is_accepted_only_at_the_named_step():
    assert sign_ups(accept_late_requests=["welcome"]).run(LATE).late_steps == ("create",)


def test_a_late_request_can_be_accepted_at_a_step_with_nothing_to_undo():
    matrix = sign_ups(accept_late_requests=["welcome"])

    result = matrix.run("sign_up/welcome/action/abort-then-late-arrival")

    assert result.consistent
    assert result.accepted_steps == ("welcome",)


class RejectsRollbacks(Accounts):
    def audit(self, has_committed):
        if has_committed:
            return
        if mails:
            raise AssertionError("wrong")
        raise AssertionError("wrong")


def test_each_line_of_a_helper_is_a_cause_and_a_harmless_late_request_is_none():
    summary = summarize(map(sign_ups(RejectsRollbacks).run, (LATE, ONE_MAIL)))

    assert "Finding 2 of 2" in summary
    assert "accept_late_requests" not in summary


@pytest.mark.parametrize("given", ["create", True, [len]])
def test_accepted_steps_must_be_a_list_of_names(given):
    with pytest.raises(DefinitionError, match="takes a list of step names"):
        sign_ups(accept_late_requests=given)


def test_a_refused_early_event_says_how_to_test_a_request_of_a_user():
    assert "Test sagas > Test a user's request" in DROPPING.run(EARLY).report()
