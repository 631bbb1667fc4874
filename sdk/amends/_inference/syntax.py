"""Parses source on any thread."""

from __future__ import annotations

import ast
from contextlib import suppress

_RETRIES = 5


def parse(source: str) -> ast.Module:
    """Return `ast.parse(source)`, and repeat it if another parse disturbed it.

    Before Python 3.11.8 and 3.12.2, all threads share one depth counter, and an overlap raises `SystemError`. A lock
    would not help, because other code parses too, such as the `traceback` module.
    """
    for _ in range(_RETRIES):
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)
