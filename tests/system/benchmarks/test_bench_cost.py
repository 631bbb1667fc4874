"""The counter of `make bench-cost`, and its comparison with the recorded counts. CI runs the benchmark itself."""

import json

import pytest

from benchmarks import bench_cost, counter
from benchmarks.checkouts import PREVIOUS_VERSION


@pytest.mark.parametrize(
    ("file", "layer"),
    [
        ("/src/coordinator/amends_coordinator/core/index/steps.py", "core"),
        ("/src/coordinator/amends_coordinator/sizes.py", "sizes"),
        ("/src/amends/sdk/amends/_protocol/batching.py", "sdk_protocol"),
        ("/src/amends/benchmarks/load.py", "benchmark"),
        ("/src/amends/.venv/lib/python3.15/site-packages/sqlalchemy/pool/base.py", "libraries"),
    ],
)
def test_file_belongs_to_its_package(file, layer):
    assert bench_cost.layer_of(file) == layer


def test_record_leaves_out_counts_that_depend_on_timing():
    steady = {"declared_statements": 1.2, "transactions_lone_statements": 59}
    unsteady = {"function_statements": 3.2, "transactions_statements": 30}

    assert bench_cost.limits_of(steady | unsteady) == steady


def test_record_limits_the_statements_of_every_case():
    recorded = json.loads(bench_cost.RECORD.read_text())

    assert {f"{case}_lone_statements" for case in bench_cost.CASES} <= recorded.keys()


def test_counts_are_compared_with_the_previous_release():
    versions = list(json.loads(bench_cost.PREVIOUS_RECORD.read_text()))

    assert versions == [PREVIOUS_VERSION], "run `make bench-cost ARGS=--record-previous`"


def test_comparison_has_a_row_for_each_total():
    figures = {"a_bytecodes": 900, "a_bytecodes.core": 100, "a_messages": 0.0, "new_bytecodes": 5}

    table = bench_cost.comparison(figures, "0.1.0", {"a_bytecodes": 1_000, "a_messages": 0.0})

    assert [row.split() for row in table.splitlines()[1:]] == [
        ["a_bytecodes", "900", "1000", "0.90"],
        ["a_messages", "0.0", "0.0", "-"],
        ["new_bytecodes", "5", "-", "-"],
    ]


def test_counts_of_a_release_replace_those_of_the_one_before(tmp_path, monkeypatch):
    file = tmp_path / "previous.json"
    file.write_text(json.dumps({"0.1.0": {"a_bytecodes": 1, "b_bytecodes": 2}}))
    monkeypatch.setattr(bench_cost, "PREVIOUS_RECORD", file)

    bench_cost.store({"a_bytecodes": 3, "a_bytecodes.core": 1}, "0.2.0")
    bench_cost.store({"c_bytecodes": 4}, "0.2.0")

    assert json.loads(file.read_text()) == {"0.2.0": {"a_bytecodes": 3, "c_bytecodes": 4}}


def test_only_a_count_above_its_margin_is_an_excess():
    recorded = {"a_bytecodes": 1_000, "b_bytecodes": 1_000, "a_statements": 2, "b_statements": 2, "not_run": 1}
    figures = {"a_bytecodes": 1_050, "b_bytecodes": 1_200, "a_statements": 2.5, "b_statements": 4}
    assert bench_cost.excesses(figures, recorded) == [
        "b_bytecodes is 1200, and 1000 is recorded",
        "b_statements is 4, and 2 is recorded",
    ]


def test_busy_machine_is_named_in_place_of_a_failure(capsys):
    bench_cost.check({"a_bytecodes": 7_068}, {"a_bytecodes": 6_419}, others_share=0.5)

    report = capsys.readouterr().err
    assert "too busy" in report
    assert "a_bytecodes is 7068" in report


@pytest.mark.parametrize(
    ("figures", "others_share"),
    [({"a_bytecodes": 7_068}, 0.02), ({"a_bytecodes": 9_000}, 0.5), ({"a_lone_statements": 21}, 0.5)],
    ids=["idle", "large", "independent of load"],
)
def test_excess_that_load_cannot_explain_fails(figures, others_share):
    with pytest.raises(SystemExit, match="remove the cost"):
        bench_cost.check(figures, {"a_bytecodes": 6_419, "a_lone_statements": 19}, others_share)


@pytest.mark.parametrize("name", ["Renamed._write", "StreamStreamCall._write"], ids=["missing", "inherited"])
def test_name_that_matches_no_function_is_an_error(name, monkeypatch):
    monkeypatch.setitem(counter.MESSAGES, name, 1)
    with pytest.raises(LookupError, match=name):
        counter.check_names()
