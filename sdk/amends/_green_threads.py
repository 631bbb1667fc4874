"""Detects gevent and eventlet, under which `grpc.aio` hangs."""

from __future__ import annotations

import sys

from amends.errors import UnsupportedRuntimeError

_PATCHERS = (
    ("gevent.monkey", "is_module_patched", "threading"),
    ("eventlet.patcher", "is_monkey_patched", "thread"),
)


def refuse_green_threads() -> None:
    """Raise `UnsupportedRuntimeError` if threads are greenlets. gRPC's poller would block all of them for ever."""
    for module, function, patched in _PATCHERS:
        is_patched = getattr(sys.modules.get(module), function, None)
        if is_patched is not None and is_patched(patched):
            library = module.partition(".")[0]
            raise UnsupportedRuntimeError(
                f"{library} has monkey-patched threading, and amends needs real threads for grpc.aio. Use a threaded "
                f"server, such as `gunicorn --worker-class gthread`, or run this process without {library}"
            )
