"""Serves a `@service.transaction` step whose body a test supplies as a function of a sync `Session`."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count

import grpc
from google.protobuf.message_factory import GetMessageClass
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

import amends.django
from amends import Guarantee, ParticipantServer, Service, barrier
from amends._payloads import to_message
from amends_coordinator.calls.call_stream import unary_call
from tests.support.barrier.django_participant import DjangoSession
from tests.support.barrier.participant import EFFECTS, NO_COORDINATOR, Answer, Step
from tests.support.waiting import GROWING_TIMEOUTS_S

STEP = Step(saga_id="s-1")
_numbers = count()


@dataclass
class Sale:
    seat: str = "A1"


def sell_ticket(session, name="ticket"):
    session.execute(EFFECTS.insert().values(name=name))


def declared_service(database, body, sessions=None):
    """Return a service and its step. `body` is the action and the compensation."""
    sessions = sessions or database.sessions
    declared = amends.django.Database(sessions) if isinstance(sessions, str) else sessions
    service = Service(f"declared.Shop{next(_numbers)}", barrier=declared)
    if isinstance(declared, amends.django.Database):

        @service.transaction
        def sell(sale: Sale) -> None:
            body(DjangoSession(declared.using))

        @sell.compensate
        def refund(sale: Sale, _: None) -> None:
            body(DjangoSession(declared.using))

    elif database.plain:

        @service.transaction
        def sell(sale: Sale, session) -> None:
            body(session)

        @sell.compensate
        def refund(sale: Sale, _: None, session) -> None:
            body(session)

    else:

        @service.transaction
        async def sell(sale: Sale, session) -> None:
            await session.run_sync(body)

        @sell.compensate
        async def refund(sale: Sale, _: None, session) -> None:
            await session.run_sync(body)

    return service, sell


def reading_service(database, body, sessions):
    """The same for a step that is declared read-only, and so has no compensation."""
    is_django = isinstance(database.sessions, str)
    declared = amends.django.Database(database.sessions) if is_django else sessions or database.sessions
    service = Service(f"declared.Shop{next(_numbers)}", barrier=declared)
    if is_django:

        def sell(sale: Sale) -> None:
            body(DjangoSession(database.sessions))

    elif database.plain:

        def sell(sale: Sale, session) -> None:
            body(session)

    else:

        async def sell(sale: Sale, session) -> None:
            await session.run_sync(body)

    return service, service.transaction(read_only=True)(sell)


def effect_service(database, body, sessions):
    """The same for `barrier.effect`. `body` runs in the transaction that stores the action's result."""
    service = Service(f"declared.Shop{next(_numbers)}", barrier=sessions, guarantee=Guarantee.KEY)
    if database.plain:

        @service.step
        def sell(sale: Sale) -> None:
            with barrier.effect(sessions):
                barrier.before_commit(body)

    else:

        @service.step
        async def sell(sale: Sale) -> None:
            async with barrier.effect(sessions):
                barrier.before_commit(body)

    @sell.compensate
    async def refund(sale: Sale, _: None) -> None:
        """The tests call only the action."""

    return service, sell


@asynccontextmanager
async def declared_step(database, body, sessions=None, *, effect=False, read_only=False):
    """Yield a function that calls the step as a coordinator would, and returns an `Answer`."""
    make_service = reading_service if read_only else effect_service if effect else declared_service
    service, _ = make_service(database, body, sessions)
    sale = to_message(Sale, Sale(), "the request")
    calls = {"action": ("Sell", sale), "lookup": ("LookupSell", sale)}
    if not read_only:
        both = GetMessageClass(service.descriptor.methods_by_name["CompensateSell"].input_type)(action_request=sale)
        calls["compensation"] = ("CompensateSell", both)

    server = ParticipantServer("shop", coordinator=NO_COORDINATOR, stop_grace_s=0)
    server.add(service)
    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:

        async def call(direction="action", step=STEP, *, attempt=1, timeout_s=30):
            rpc, request = calls[direction]
            send = partial(unary_call, channel, f"/{service.name}/{rpc}", request.SerializeToString())
            try:
                await send(step.metadata(direction, attempt), timeout_s)
            except grpc.aio.AioRpcError as error:
                trailers = dict(tuple(error.trailing_metadata() or ()))
                return Answer(code=error.code(), text=error.details(), trailers=trailers)
            return Answer(code=grpc.StatusCode.OK, text="", trailers={})

        yield call


async def answer_naming(cause, call, direction="action", *, attempt=1):
    """Call with growing timeouts until the answer names `cause`. A stall can make a timely answer miss its deadline."""
    for timeout_s in GROWING_TIMEOUTS_S:
        answer = await call(direction, attempt=attempt, timeout_s=timeout_s)
        if cause in answer.text:
            return answer
    raise AssertionError(f"no answer named {cause!r} before its deadline. The last one was {answer}")


def sessions_like(database, session_class=Session, **options):
    """Return a session factory of the database's kind, sync or async."""
    if database.plain:
        return sessionmaker(class_=session_class, **options)
    return async_sessionmaker(sync_session_class=session_class, **options)


def url_of(database):
    """Return the URL with which `database_at` opens another engine on the same driver."""
    return database.engine.url.render_as_string(hide_password=False).replace("+aiosqlite", "")


def is_try_later(answer):
    return answer.code is grpc.StatusCode.UNAVAILABLE and answer.trailers.get("amends-executed") == "no"
