"""The agent shop's data. Its four services share one SQLite file to keep the example short."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from amends import barrier

PRICES_CENTS = {"teapot": 2_500, "cup": 600}
INITIAL_STOCK = 10

sessions = sessionmaker()


class Base(DeclarativeBase):
    pass


class Entry(Base):
    """One change to an account: a product's reservations, "cents", "parcels" or "emails". An undo is negative."""

    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    saga_id: Mapped[str]
    account: Mapped[str]
    amount: Mapped[int]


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


def balances(saga_id: str) -> dict[str, int]:
    """Return a saga's net effect on each account that it touched."""
    query = select(Entry.account, func.sum(Entry.amount)).where(Entry.saga_id == saga_id).group_by(Entry.account)
    with sessions() as session:
        return {row[0]: row[1] for row in session.execute(query)}
