"""Summaries of large sagas, and long ids in a terminal."""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from rich.console import Console

from amends._text.formats import duration
from amends.cli.console.rendering import relative
from amends.cli.operator.summary import MAX_ROWS, summarize
from amends.cli.render import show
from amends.cli.render.rows import saga_rows
from amends.cli.render.terminal import console
from amends.cli.render.views import Display, PipeView
from amends.v1.saga_pb2 import DIRECTION_ACTION, Attempt, Intent, Saga

pytestmark = [pytest.mark.console, pytest.mark.unit]

LONG_ID = "order-" + "x" * 120 + "42"


def call(step, state=Intent.STATE_SUCCEEDED, *, code="OK", method="shop.Stock/Reserve", **fields):
    fields = {"attempt_count": 1, "attempts": [Attempt(number=1, status_code=code)]} | fields
    return Intent(step=step, direction=DIRECTION_ACTION, state=state, method=method, **fields)


@pytest.mark.parametrize("seed", range(10))
def test_summary_is_short_counts_every_call_once_and_shows_each_kind_of_failure(seed):
    choose = random.Random(seed)
    methods = [f"shop.Stock/Method{n}" for n in range(choose.choice([1, 5, 200]))]

    saga = Saga()
    for n in range(choose.randrange(1, 600)):
        step = choose.choice([f"line.{n}", f"tool_{n}"])
        code = choose.choices(["OK", "A", "B"], [100, 20, 1])[0]
        state = Intent.STATE_SUCCEEDED if code == "OK" else Intent.STATE_REJECTED
        saga.intents.append(call(step, state, code=code, method=choose.choice(methods)))

    saga.failure.step = saga.intents[-1].step
    summary = summarize(saga)
    everything = [*summary.intents, *(each for fold in summary.folds for each in fold.intents)]
    assert Counter(each.step for each in everything) == Counter(each.step for each in saga.intents)
    assert len(summary.rows) <= MAX_ROWS
    assert saga.intents[-1] in summary.intents

    codes = {each.attempts[0].status_code for each in saga.intents}
    assert {each.attempts[0].status_code for each in summary.intents} >= codes - {"OK"}
    assert summarize(saga, ["*"]).intents == list(saga.intents)


def test_rare_failure_is_not_folded_with_others_of_its_status_code():
    errors = [("BUSY", "no")] * 20 + [("LOCKED", "no")] + [("", f"KeyError in item {n}") for n in range(20)]
    saga = Saga()
    for n, (reason, message) in enumerate([*errors, ("", "ZeroDivisionError")]):
        attempts = [Attempt(status_code="UNKNOWN", error_reason=reason)]
        saga.intents.append(call(f"line.{n}", Intent.STATE_FAILED, attempts=attempts, last_error=message))
    assert [each.step for each in summarize(saga).intents] == [f"line.{n}" for n in (0, 1, 2, 20, 21, 22, 41)]


@pytest.mark.parametrize(("expand", "line_counts"), [((), range(20, 70)), (("*",), [402])])
def test_pipe_follows_a_growing_fan_out(capsys, expand, line_counts):
    view = PipeView(console(), Display(expand))
    saga = Saga(saga_id="s", state=Saga.STATE_RUNNING)
    for n in range(0, 200, 4):
        for state in (Intent.STATE_PENDING, Intent.STATE_SUCCEEDED):
            saga = Saga(saga_id="s", state=saga.state, intents=saga.intents[:n])
            saga.intents.extend(call(f"line.{item}", state) for item in range(n, n + 4))
            view.show_saga(saga)
    assert len(capsys.readouterr().out.splitlines()) in line_counts
    view.show_saga(Saga(saga_id="s", state=Saga.STATE_COMMITTED, intents=saga.intents))
    assert ("SUCCEEDED  200 items" in capsys.readouterr().out) is not bool(expand)


def test_pipe_reports_a_repeated_error_less_and_less(capsys):
    view = PipeView(console(), Display())
    for count in range(1, 101):
        error = "timeout" if count < 90 else "refused"
        view.show_saga(Saga(intents=[call("pay", Intent.STATE_PENDING, attempt_count=count, last_error=error)]))
    numbers = [int(line.split("#")[1].split()[0]) for line in capsys.readouterr().out.splitlines() if "#" in line]
    assert numbers == [*range(1, 9), 16, 32, 64, 90]


def test_long_sleep_is_shown_in_days():
    end = Timestamp()
    end.FromDatetime(datetime.now(UTC) + timedelta(days=14, minutes=-1))
    assert relative(end) == "in 14 d"
    assert duration(14 * 86_400_000_000) == "14 d 0 h"


@pytest.mark.parametrize("state", [Saga.STATE_RUNNING, Saga.STATE_COMMITTED])
def test_trace_of_a_running_saga_is_marked_as_incomplete(state):
    (line,) = show.saga_tree(Saga(state=state, trace_id="ab" * 16)).children
    assert ("incomplete until the saga ends" in str(line.label)) is (state == Saga.STATE_RUNNING)


@pytest.mark.parametrize("is_live", [False, True])
def test_long_id_leaves_the_other_columns_on_screen(monkeypatch, is_live):
    terminal = Console(force_terminal=True, width=100, height=40)
    monkeypatch.setattr("amends.cli.render.terminal.console", lambda: terminal)
    sagas = [Saga(saga_id=each, definition_name="order", state=Saga.STATE_COMMITTED) for each in (LONG_ID, "short")]
    lines = [line.plain for line in saga_rows(sagas, terminal, width=100 if is_live else None)]
    rows = [line for line in lines if "COMMITTED" in line]
    assert [row.index("COMMITTED") for row in rows] == [lines[0].index("STATE")] * 2
    assert all(len(row) <= 100 for row in rows)
    assert "xx42  " in rows[0] if is_live else lines[1] == LONG_ID


@pytest.mark.parametrize("form", ["{}", " '{}' "])
def test_printed_name_of_a_fold_expands_it(form):
    saga = Saga(intents=[call(f"reserve_{n}") for n in range(40)])
    (fold,) = summarize(saga).folds
    assert summarize(saga, [form.format(fold.name)]).expanded == {each.step for each in fold.intents}
