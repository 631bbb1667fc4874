"""Detects gevent and eventlet, under which `grpc.aio` hangs."""

from __future__ import annotations

import sys

from amends.errors import UnsupportedRuntimeError

_PATCHERS = (
    ("gevent.monkey", "is_module_patched", ("threading", "selectors")),
    ("eventlet.patcher", "is_monkey_patched", ("thread", "select")),
)


def refuse_green_threads() -> None:
    """Raise `UnsupportedRuntimeError` if threads or selectors are green, because the event loop would then hang."""
    for module, function, names in _PATCHERS:
        is_patched = getattr(sys.modules.get(module), function, None)
        if is_patched is not None and (patched := next(filter(is_patched, names), None)):
            library = module.partition(".")[0]
            raise UnsupportedRuntimeError(
                f"{library} has monkey-patched {patched}, but grpc.aio needs real threads and selectors. Use a "
                f"threaded server, such as `gunicorn --worker-class gthread`, or run this process without {library}"
            )
