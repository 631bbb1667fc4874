"""How the CLI renders calls that wait for a slot. The name of a limit comes from a participant."""

import pytest

from amends.cli.render.rows import saga_line
from amends.cli.render.terminal import console
from amends.cli.render.views import Display, PipeView, SagaDetail
from amends.v1.saga_pb2 import DIRECTION_ACTION, Intent, Saga

pytestmark = pytest.mark.unit

LIMIT = "the rate limit for [red]\x1b[2J"
SHOWN = r"waits for the rate limit for [red]\x1b[2J"


def saga_with(*steps, **fields):
    call = {"direction": DIRECTION_ACTION, "state": Intent.STATE_PENDING, "next_attempt_time": {"seconds": 1}}
    return Saga(saga_id="s", state=Saga.STATE_RUNNING, intents=[Intent(step=each, **call, **fields) for each in steps])


@pytest.mark.parametrize(
    "saga",
    [
        Saga(saga_id="s", state=Saga.STATE_RUNNING, waits_for=LIMIT),
        saga_with("send", waits_for=LIMIT),
        saga_with(*(f"send.{index}" for index in range(100)), waits_for=LIMIT),
    ],
    ids=["no intents", "one call", "a fold"],
)
def test_get_and_watch_name_the_limit_once(saga, capsys):
    for show in (PipeView(console(), Display()).show_saga, lambda each: console().print(SagaDetail(each))):
        show(saga)
        text = capsys.readouterr().out
        assert text.count(SHOWN) == 1
        assert "next" not in text


def test_list_names_the_limit():
    assert saga_line(Saga(saga_id="s", waits_for=LIMIT), console()).plain.endswith(SHOWN)


def test_watch_reports_a_retry_that_begins_to_wait(capsys):
    view = PipeView(console(), Display())
    view.show_saga(saga_with("send", attempt_count=1))
    view.show_saga(saga_with("send", attempt_count=1, waits_for=LIMIT))
    assert capsys.readouterr().out.splitlines()[-1].endswith(SHOWN)
