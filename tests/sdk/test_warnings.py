"""How a warning of the catalogue is emitted and accepted."""

import pickle

import pytest

from amends._warnings import emitting
from amends._warnings.emitting import Collector, emit, refuse
from amends._warnings.kinds import Level, WarningKind

pytestmark = pytest.mark.unit

MISTAKE = WarningKind("step-not-run", Level.MISTAKE, "amends.participant", "{subject} is wrong", "")
NOTICE = WarningKind("attempts-exceed-budget", Level.NOTICE, "amends.definition", "{subject} may be wrong", "")
REFUSAL = WarningKind("write-outside-barrier", Level.REFUSAL, "", "{subject} would lose data", "")


def test_warning_is_a_string_with_a_code_and_a_subject():
    warning = pickle.loads(pickle.dumps(MISTAKE("buy.{100%s}")))  # noqa: S301 - the test's own bytes

    assert warning == "buy.{100%s} is wrong [step-not-run]"
    assert warning.code == "step-not-run"
    assert warning.subject == "buy.{100%s}"


def test_process_logs_each_code_and_subject_once(caplog):
    emit(MISTAKE("hold"), saga_id="first")
    emit(MISTAKE("hold"), saga_id="second")
    emit(MISTAKE("pay"))
    emit(NOTICE("pay"))

    assert [(record.name, record.message) for record in caplog.records] == [
        ("amends.participant", "hold is wrong [step-not-run] (saga first)"),
        ("amends.participant", "pay is wrong [step-not-run]"),
        ("amends.definition", "pay may be wrong [attempts-exceed-budget]"),
    ]


def test_memory_of_logged_warnings_is_bounded():
    for number in range(emitting.REMEMBERED_WARNINGS + 1):
        emit(NOTICE(f"step{number}"), log=len)

    assert emitting._occurrences.cache_info().currsize == emitting.REMEMBERED_WARNINGS


def test_each_rehearsal_gets_a_warning_that_the_process_has_logged():
    emit(MISTAKE("hold"))

    for collector in (Collector(), Collector()):
        emit(MISTAKE("hold"), collector=collector)
        emit(MISTAKE("hold"), collector=collector)
        emit(NOTICE("hold"), collector=collector)

        assert collector.mistakes == [MISTAKE("hold")]
        assert collector.notices == [NOTICE("hold")]


@pytest.mark.parametrize("by_variable", [False, True])
@pytest.mark.parametrize(
    ("accepted", "is_logged"),
    [
        ("step-not-run", False),
        ("step-not-run:buy", False),
        ("step-not-run:pay", False),
        ("attempts-exceed-budget, step-not-run: buy.pay", False),
        ("step-not-run:Pay", False),
        ("step-not-run:sell.pay", True),
        ("step-not-run:pa", True),
        ("attempts-exceed-budget", True),
    ],
)
def test_code_is_accepted_everywhere_or_at_a_name(accepted, is_logged, by_variable, accept_warnings, monkeypatch):
    if by_variable:
        monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", accepted)
    else:
        accept_warnings(accepted)
    lines = []

    emit(MISTAKE("buy.pay_2"), log=lines.append)

    assert bool(lines) == is_logged


@pytest.mark.provokes("unknown-warning-code")
def test_unknown_code_gets_a_suggestion_and_raises_nothing(accept_warnings, caplog):
    accept_warnings("step_nt_run:pay")

    assert "no warning has the code 'step_nt_run'" in caplog.text
    assert "Did you mean 'step-not-run'?" in caplog.text


@pytest.mark.provokes("unknown-warning-code")
def test_unknown_code_without_a_similar_one_cites_the_list(accept_warnings, caplog):
    accept_warnings("zzz")

    assert 'See "Warnings" in the amends manual' in caplog.text


@pytest.mark.provokes("unknown-warning-code")
@pytest.mark.parametrize("first", ["step-not-run", "step-not-run:pay"])
@pytest.mark.parametrize("separator", [" ", ";", "; ", "|", ":", "\n"])
def test_wrong_separator_in_the_variable_is_named(first, separator, monkeypatch, caplog):
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", f"{first}{separator}calls-queued")

    emit(MISTAKE("buy.pay"))

    assert "Separate codes with commas" in caplog.text


def test_right_separators_get_no_notice(monkeypatch, caplog):
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "calls-queued , step-not-run: shop.Till/Pay,")

    emit(MISTAKE("shop.Till/Pay"))

    assert caplog.text == ""


@pytest.mark.parametrize("accepted", ["", "write-outside-barrier", "write-outside-barrier:refund"])
def test_refusal_raises_unless_it_is_accepted_at_its_place(monkeypatch, accepted):
    monkeypatch.setenv(emitting.ACCEPT_VARIABLE, accepted)
    with pytest.raises(ValueError, match=r"pay would lose data.*accept_warnings\('write-outside-barrier:pay'\)"):
        refuse(REFUSAL("pay"), ValueError)

    monkeypatch.setenv(emitting.ACCEPT_VARIABLE, "write-outside-barrier:pay")
    refuse(REFUSAL("pay"), ValueError)
