"""The accounts' tables, and the steps that change a balance. The barrier makes each step safe to repeat."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from sqlalchemy import func, select, update
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from amends import Rejected, Service, barrier, current_step


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    name: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Entry(Base):
    """One line of an account's statement."""

    __tablename__ = "entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[str]
    saga_id: Mapped[str]
    cents: Mapped[int]
    balance: Mapped[int]


sessions = async_sessionmaker()
# With a limit, a burst of sagas waits in the coordinator instead of competing for the database.
service = Service("wallet.Accounts", barrier=sessions, concurrency=4)


@asynccontextmanager
async def connect(url: str) -> AsyncGenerator[None]:
    """Bind `sessions` to a database. A deployed application creates the tables with its migrations instead."""
    engine = create_async_engine(url)
    sessions.configure(bind=engine)
    try:
        async with engine.begin() as connection:
            if connection.dialect.name == "postgresql":  # Workers that start together would create each table twice.
                await connection.execute(select(func.pg_advisory_xact_lock(1)))
            await connection.run_sync(Base.metadata.create_all)
            await connection.run_sync(barrier.TABLES.create_all)
        yield
    finally:
        await engine.dispose()


async def book(session: AsyncSession, account: str, cents: int) -> int:
    """Add to a balance, and return the new one."""
    add = update(Account).where(Account.name == account).values(cents=Account.cents + cents)
    balance: int | None = await session.scalar(add.returning(Account.cents))
    if balance is None:
        raise Rejected(f"there is no account {account}", reason="NO_ACCOUNT")
    session.add(Entry(account=account, saga_id=current_step().saga_id, cents=cents, balance=balance))
    return balance


@service.transaction
async def debit(session: AsyncSession, account: str, cents: int) -> None:
    balance = await book(session, account, -cents)
    if balance < 0:
        raise Rejected("the balance is too low", reason="NO_FUNDS")  # This rolls the transaction back.


@debit.compensate
async def undo_debit(session: AsyncSession, account: str, cents: int) -> None:
    await book(session, account, cents)


@service.transaction
async def credit(session: AsyncSession, account: str, cents: int) -> None:
    await book(session, account, cents)


@credit.compensate
async def undo_credit(session: AsyncSession, account: str, cents: int) -> None:
    """Take the money back. It is still there, because every saga that spends locks the account."""
    await book(session, account, -cents)


@service.transaction
async def refund(session: AsyncSession, account: str, cents: int) -> None:
    await book(session, account, cents)
