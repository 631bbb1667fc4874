"""The services' data. They share one SQLite file to keep the example short."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from amends import barrier

sessions = sessionmaker()


class Base(DeclarativeBase):
    pass


class Entry(Base):
    """One change to a parcel's "cents" or "bookings", or to an order's "confirmations". An undo is negative."""

    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    subject: Mapped[str]
    account: Mapped[str]
    amount: Mapped[int]


class BlockedRefund(Base):
    """A parcel whose refund the payment service refuses."""

    __tablename__ = "blocked_refunds"
    parcel: Mapped[str] = mapped_column(primary_key=True)


class Ticket(Base):
    """A request for an operator."""

    __tablename__ = "tickets"
    id: Mapped[int] = mapped_column(primary_key=True)
    dead_letter_id: Mapped[str]
    text: Mapped[str]


@contextmanager
def open_database(path: Path) -> Generator[None]:
    """Bind `sessions` to a SQLite file, creating its tables."""
    engine = create_engine(f"sqlite:///{path}")
    Base.metadata.create_all(engine)
    barrier.TABLES.create_all(engine)
    sessions.configure(bind=engine)
    try:
        yield
    finally:
        engine.dispose()
