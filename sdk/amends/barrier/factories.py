"""Makes sessions with what the application gave as `sessions`: a sessionmaker, a scoped session or a function."""

from __future__ import annotations

from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

from amends._storage.barrier.errors import BarrierUseError, misuse
from amends.participant.errors import NotInStep


def is_async(sessions: object, error: type[Exception] = BarrierUseError) -> bool:
    """Return whether a factory makes async sessions. Raises `error` if it is not a session factory."""
    if isinstance(sessions, async_sessionmaker | async_scoped_session):
        return True
    return isinstance(new_session(sessions, error), AsyncSession)  # covers sessionmaker(class_=AsyncSession)


def new_session(sessions: object, error: type[Exception] = BarrierUseError) -> Any:
    """Return a `Session` or an `AsyncSession`, or raise `error`. This does not connect."""
    try:
        session = sessions() if callable(sessions) else None
    except NotInStep:
        raise
    except Exception as problem:
        advice = misuse(problem)
        if advice is None and isinstance(sessions, scoped_session | async_scoped_session):
            advice = "the scope of this scoped session does not exist here: pass its session_factory instead"
        if advice is None:
            raise
        raise error(advice) from problem
    if not isinstance(session, Session | AsyncSession):
        raise error(
            "sessions must be async_sessionmaker(engine), sessionmaker(engine) or a function that returns a new "
            f"session, got {type(sessions).__name__}"
        )
    return session
