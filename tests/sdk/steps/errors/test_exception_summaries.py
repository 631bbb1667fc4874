"""Which frame and which causes describe an exception, and which callers are told."""

import json
import os
import runpy

import httpx
import pytest

from amends import InvalidParticipantError, Rejected, StepInterceptor
from amends._steps.errors.exception_summaries import origin_text
from tests.support.participant.calls import RESERVE
from tests.support.participant.plain_client import answer_of


def raised_by(function, *arguments):
    """Return the exception without this frame, which stands for the SDK's."""
    with pytest.raises((KeyError, ValueError, httpx.InvalidURL)) as raised:
        function(*arguments)
    return raised.value.with_traceback(raised.tb.tb_next)


@pytest.mark.parametrize("library", [json.loads, os.environ.__getitem__, httpx.URL])
@pytest.mark.parametrize("folder", ["src", "site-packages"])
def test_place_is_in_the_application_and_not_in_its_libraries(tmp_path, folder, library):
    package = tmp_path / folder / "store"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "billing.py").write_text("def charge(library):\n    library('\\t')\n")
    charge = runpy.run_path(str(package / "billing.py"))["charge"]

    assert origin_text(raised_by(charge, library)) == " in store.billing.charge (line 2)"


def test_long_chain_gives_its_direct_cause_and_its_root():
    error = RuntimeError()
    error.__cause__ = ValueError()
    error.__cause__.__context__ = OSError()
    error.__cause__.__context__.__cause__ = TimeoutError()

    assert origin_text(error) == " from ValueError from TimeoutError"


def test_http_status_of_a_cause_is_named():
    error = RuntimeError()
    error.__cause__ = httpx.HTTPStatusError("private", request=None, response=httpx.Response(503))

    assert origin_text(error) == " from HTTPStatusError after HTTP 503"


def test_exception_that_causes_itself_has_no_cause():
    error = RuntimeError()
    error.__cause__ = error

    assert origin_text(error) == ""


def test_group_is_described_by_the_member_that_is_no_refusal():
    def task():
        raise KeyError("private")

    group = BaseExceptionGroup("tasks", [Rejected("sold out"), raised_by(task)])

    assert origin_text(group).startswith(f" from KeyError in {__name__}.task (line ")


async def test_caller_outside_a_saga_gets_only_the_type(monkeypatch):
    monkeypatch.setenv("AMENDS_EXCEPTION_DETAILS", "ledger")

    async def behaviour(_request, _context):
        raise ValueError("private") from KeyError()

    answer = await answer_of(behaviour, metadata=())

    assert answer.text == f"the handler of {RESERVE} raised ValueError; see the participant's log"
    assert answer.trailers == {}


def test_misspelled_setting_is_refused():
    with pytest.raises(InvalidParticipantError, match='bool or "ledger"'):
        StepInterceptor("inventory", exception_details="leger")
