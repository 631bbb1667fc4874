"""Listens to the events of every SQLAlchemy engine, with one listener per event.

SQLAlchemy forbids adding a listener while another thread runs that event: that thread's query would fail with "deque
mutated during iteration". So amends attaches its listeners while an application sets itself up, as when it imports
the barrier or creates a service or a server. Nothing here imports SQLAlchemy before the application has.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

_Listener: TypeAlias = Callable[..., None]

_lock = threading.Lock()
_listeners: dict[str, list[_Listener]] = {}
_attached: set[str] = set()


def listen(*, first: bool = False, **listeners: _Listener) -> None:
    """Add a listener for each named event, unless it is there. It runs once `attach` has found SQLAlchemy.

    A listener that can refuse a commit must be `first`, so that the others do not see that commit.
    """
    with _lock:
        for name, listener in listeners.items():
            known = _listeners.setdefault(name, [])
            if listener not in known:
                known.insert(0 if first else len(known), listener)  # Unlike a deque, a list may grow during iteration.
    attach()


def attach() -> None:
    """Attach the events that are not attached yet, if SQLAlchemy is imported."""
    if len(_attached) == len(_listeners) or "sqlalchemy.event" not in sys.modules:
        return
    from sqlalchemy import Engine, event

    with _lock:
        for name in _listeners.keys() - _attached:
            event.listen(Engine, name, partial(_dispatch, _listeners[name]))
            _attached.add(name)


def _dispatch(listeners: list[_Listener], *arguments: object) -> None:
    for listener in listeners:
        listener(*arguments)
