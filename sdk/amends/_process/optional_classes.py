"""Recognises the classes of libraries that the SDK does not depend on, without importing those libraries."""

from __future__ import annotations

import sys


def is_any_of(value: object, *class_paths: str) -> bool:
    """Like `isinstance`, for paths such as "httpx.ReadError". A module that is not imported can have no instances."""
    for path in class_paths:
        module, _, name = path.rpartition(".")
        cls = getattr(sys.modules.get(module), name, None)
        if isinstance(cls, type) and isinstance(value, cls):
            return True
    return False
