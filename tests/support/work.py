"""Measures work in a way that does not depend on the machine's load."""

import sys
from contextlib import contextmanager
from types import SimpleNamespace


@contextmanager
def counting_lines():
    """Count the lines of the coordinator that this thread executes in the block."""
    lines = SimpleNamespace(count=0)
    previous = sys.gettrace()

    def on_line(*_):
        lines.count += 1
        return on_line

    sys.settrace(lambda frame, *_: on_line if "amends_coordinator" in frame.f_code.co_filename else None)
    try:
        yield lines
    finally:
        sys.settrace(previous)
