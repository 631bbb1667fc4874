"""The points service in Python: a gRPC servicer behind the barrier, with a compensation and a lookup."""

import uuid

import grpc
from sqlalchemy import ForeignKey
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from amends import Rejected, barrier, current_step
from points.v1.points_pb2 import FindSpendRequest, GiveBackRequest, GiveBackResponse, SpendRequest, SpendResponse
from points.v1.points_pb2_grpc import PointsServiceServicer


class Base(DeclarativeBase):
    """The tables of the service."""


class Account(Base):
    """A customer's balance."""

    __tablename__ = "account"
    customer_id: Mapped[str] = mapped_column(primary_key=True)
    point_count: Mapped[int]
    watched: Mapped[bool] = mapped_column(default=False)


class Spent(Base):
    """One deduction."""

    __tablename__ = "spend"
    spend_id: Mapped[str] = mapped_column(primary_key=True)
    customer_id: Mapped[str] = mapped_column(ForeignKey(Account.customer_id))
    point_count: Mapped[int]
    given_back: Mapped[bool] = mapped_column(default=False)


class Points(PointsServiceServicer):
    """Implements `points.v1.PointsService`."""

    def __init__(self, sessions: async_sessionmaker[AsyncSession]) -> None:
        self._sessions = sessions

    async def Spend(self, request: SpendRequest, context: object) -> SpendResponse:
        """Deduct points."""
        async with barrier.transaction(self._sessions) as session:
            account = await session.get(Account, request.customer_id, with_for_update=True)
            if account is None:
                raise Rejected("unknown customer", reason="NO_CUSTOMER", code=grpc.StatusCode.NOT_FOUND)
            if account.point_count < request.point_count:
                raise Rejected("not enough points", reason="TOO_FEW_POINTS")
            account.point_count -= request.point_count
            spend = Spent(spend_id=str(uuid.uuid4()), customer_id=request.customer_id, point_count=request.point_count)
            session.add(spend)
            if account.watched:
                current_step().abort_saga("this customer is watched")  # Succeed, but roll the saga back.
            return SpendResponse(spend_id=spend.spend_id, left_count=account.point_count)

    async def GiveBack(self, request: GiveBackRequest, context: object) -> GiveBackResponse:
        """Undo a spend."""
        async with barrier.transaction(self._sessions) as session:
            done = current_step().action_response  # Spend's stored response.
            if not isinstance(done, SpendResponse):  # Another participant ran the action.
                raise Rejected("this spend was not made here", reason="NOT_MADE_HERE")
            spend = await session.get_one(Spent, done.spend_id)
            account = await session.get_one(Account, spend.customer_id, with_for_update=True)
            account.point_count += spend.point_count
            spend.given_back = True
            return GiveBackResponse()

    async def FindSpend(self, request: FindSpendRequest, context: object) -> SpendResponse:
        """Return the stored response of a spend."""
        return await barrier.lookup(self._sessions, SpendResponse)
