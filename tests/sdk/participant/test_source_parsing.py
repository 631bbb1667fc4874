"""The SDK parses a handler's source in whichever thread needs it."""

import ast
import threading

import pytest

from amends._inference.missing_responses import may_skip_on_none
from amends._inference.source_outline import outline_of

pytestmark = pytest.mark.unit


def undo_by_key(request, response):
    if response is None:
        request.cancel()
    else:
        response.cancel()


def test_parse_is_repeated_if_another_thread_disturbed_it(monkeypatch):
    parse = ast.parse
    calls = []
    own_thread = threading.get_ident()

    def fail_every_other_call(source):
        if threading.get_ident() != own_thread:  # Another thread may be formatting a traceback.
            return parse(source)
        calls.append(source)
        if len(calls) % 2:
            raise SystemError("AST constructor recursion depth mismatch (before=78, after=133)")
        return parse(source)

    with monkeypatch.context() as patch:
        patch.setattr(ast, "parse", fail_every_other_call)
        skips = may_skip_on_none(undo_by_key, lambda names: False)
        outline = outline_of(undo_by_key)
    assert not skips
    assert "cancel" in outline
    assert len(calls) == 4
