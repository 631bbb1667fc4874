"""The coordinator's loggers. They use structlog's configuration, or standard logging inside an application."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import structlog

if TYPE_CHECKING:
    from collections.abc import Generator

    from structlog.typing import EventDict

_embedded: list[None] = []  # one item for each coordinator that runs inside an application


@contextmanager
def standard_logging() -> Generator[None]:
    """Log to the `amends.coordinator` logger. structlog's configuration is global, and belongs to the application."""
    _embedded.append(None)
    try:
        yield
    finally:
        _embedded.pop()


def get_logger(name: str) -> Any:
    """Return a structlog logger that follows `standard_logging`."""
    return _Logger(name)


class _Logger:
    def __init__(self, name: str) -> None:
        self._configured = structlog.get_logger(name)

    def __getattr__(self, method: str) -> object:
        return getattr(_STANDARD if _embedded else self._configured, method)


def _render(_logger: object, _level: str, fields: EventDict) -> tuple[tuple[str], dict[str, object]]:
    """Return the arguments of a standard logger's method. `repr` keeps a participant's text on one line."""
    event, error = fields.pop("event"), fields.pop("exc_info", None)
    message = " ".join([event, *(f"{name}={value!r}" for name, value in fields.items())])
    return (message,), {"exc_info": error}


_STANDARD = structlog.stdlib.BoundLogger(
    logging.getLogger("amends.coordinator"), processors=[structlog.stdlib.filter_by_level, _render], context={}
)
