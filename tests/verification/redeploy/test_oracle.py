"""Each count of `make redeploy` can fail, and each edit still applies to the application."""

import ast

import pytest

from tests.verification.redeploy.edits import EDITS, Edit
from tests.verification.redeploy.oracle import Report, judge

YEN = {"currency": ("'JPY'", False)}
EURO = {"currency": ("'EUR'", True)}
BREAKING = Edit({}, "currency", breaks=True)


def charge(values, key="first"):
    return {"event": "charge", "values": values, "key": key}


@pytest.mark.parametrize(
    ("entries", "state", "edit", "warning", "counts"),
    [
        ([charge(YEN), charge(YEN)], "COMMITTED", BREAKING, "", []),
        ([charge(EURO)], "COMMITTED", BREAKING, "", ["wrong"]),
        ([charge({})], "COMMITTED", BREAKING, "", ["wrong"]),
        ([charge({})], "COMMITTED", Edit({}, dropped=("currency",)), "", []),
        ([charge(YEN | {"tip": ("5", False)})], "COMMITTED", BREAKING, "", ["wrong"]),
        ([charge(YEN), charge(YEN, "second")], "COMMITTED", BREAKING, "", ["wrong"]),
        ([], "RUNNING", Edit({}, "currency"), "Order.currency Charge.currency", ["wrong"]),
        ([], "RUNNING", BREAKING, "Order.currency Charge.currency", []),
        ([], "RUNNING", BREAKING, "Order.currency", ["unannounced"]),
        ([], "RUNNING", BREAKING, "Order.note Charge.note", ["unannounced"]),
        ([], "COMMITTED", BREAKING, "", ["unannounced"]),
        ([charge(YEN)], "COMPENSATED", BREAKING, "", ["unannounced"]),
        (
            [charge(YEN), {"event": "refused_repeat", "values": YEN, "text": ""}],
            "COMMITTED",
            BREAKING,
            "",
            ["unannounced"],
        ),
        ([charge(YEN)], "COMMITTED", BREAKING, "Order.currency", ["false_alarms"]),
    ],
)
def test_counts(entries, state, edit, warning, counts):
    order = {"event": "order", "values": YEN, "calls": {"charge": ["currency"]}, "granted": True}
    end = {"event": "end", "values": {}, "state": state, "text": ""}
    sagas = dict.fromkeys(["old.waiting", "old.charge"], (order, *entries, end))
    findings = [{"description": text, "saga_count": 1} for text in warning.split()]
    assert list(judge(sagas, edit, is_revert=False, report=Report(findings, set(sagas)))) == counts


@pytest.mark.parametrize(
    ("edit", "warnings", "state", "counts"),
    [
        (Edit({}, wait="until="), ["changes until="], "COMMITTED", []),
        (Edit({}, wait="until="), ["changes timeout="], "COMMITTED", ["unannounced"]),
        (Edit({}, wait="until="), ["changes until="], "RUNNING", ["wrong"]),
        (Edit({}, wait="until=", breaks=True), ["changes until="], "RUNNING", []),
        (Edit({}, wait="until=", breaks=True), ["changes until="], "COMMITTED", ["wrong"]),
        (Edit({}), ["changes until="], "COMMITTED", ["false_alarms"]),
    ],
)
def test_counts_of_signal_warnings(edit, warnings, state, counts):
    order = {"event": "order", "values": YEN, "calls": {"charge": ["currency"]}, "granted": True}
    end = {"event": "end", "values": {}, "state": state, "text": ""}
    sagas = {"old.waiting": (order, charge(YEN), end)}
    assert list(judge(sagas, edit, is_revert=False, report=Report([], set(sagas), warnings))) == counts


def test_each_edit_gives_another_program(tmp_path):
    programs = set()
    for name, edit in {"none": Edit({}), **EDITS}.items():
        edit.write(tmp_path / name)
        programs.add(frozenset(ast.dump(ast.parse(path.read_text())) for path in (tmp_path / name).rglob("*.py")))
    assert len(programs) == len(EDITS)  # Restoring a retired patch gives the same program as adding it.
