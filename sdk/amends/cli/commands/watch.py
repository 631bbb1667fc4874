"""The command `saga watch`, and `saga get --follow`: one saga until it ends, or a list while somebody looks.

Follows sagas over restarts of the coordinator: one by its stream, many by asking again and again."""

import asyncio
import signal
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import aclosing, contextmanager
from typing import Annotated, NoReturn

import grpc
import typer
from google.protobuf.descriptor_pool import DescriptorPool

from amends._client.transport import Pauses
from amends.cli.commands.listing import DEFAULT_LIMIT, newest
from amends.cli.connection import BROKEN_OFF, DEFAULT_COORDINATOR, Coordinator, sagas_at
from amends.cli.errors import CommandError
from amends.cli.options import filtered, is_empty
from amends.cli.payloads import saga_json, types_at_hand
from amends.cli.render.show import console
from amends.cli.render.views import LINES_AROUND, Lines, ListLines, ListScreen, NewsLines, SagaScreen
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest, WatchSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub

INTERRUPTED = 130
"""The exit code of a command that Ctrl-C ended before it had its answer, as shells know it."""


@filtered
def watch(
    request: ListSagasRequest,
    saga_id: Annotated[str, typer.Argument(metavar="ID", help="One saga.", show_default=False)] = "",
    limit: Annotated[
        int,
        typer.Option(
            min=0, show_default=False, help=f"List at most so many.  [default: what fits; {DEFAULT_LIMIT} in a pipe]"
        ),
    ] = 0,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Watch one saga until it ends (exit code 0 only if it committed), or the list that options choose until Ctrl-C.

    A terminal is drawn anew with each change; a pipe gets a line for each. It goes on over restarts of the coordinator.
    """
    if saga_id and not is_empty(request):
        raise CommandError("One saga is watched by its id, a list by options: give one or the other.")
    if saga_id:
        follow(coordinator, saga_id, as_json=False)
    raise typer.Exit(_until_interrupted(_watch_list(coordinator, request, limit), code=0))


def follow(address: str, saga_id: str, *, as_json: bool) -> NoReturn:
    """Show how a saga goes on until it ends or Ctrl-C; the command ends with it."""
    following = _print_each(address, saga_id) if as_json else _watch_one(address, saga_id)
    raise typer.Exit(_until_interrupted(following, code=INTERRUPTED))


def _until_interrupted(watching: Coroutine[object, object, int], *, code: int) -> int:
    """The exit code; `code` if Ctrl-C ended it."""
    try:
        return asyncio.run(_heard_by_the_loop(watching))
    except (KeyboardInterrupt, asyncio.CancelledError):
        return code


async def _heard_by_the_loop(watching: Coroutine[object, object, int]) -> int:
    """The same, cancelled by Ctrl-C at once. What `asyncio.run` does about that is done when the loop next wakes, which
    a signal to another thread doesn't make it do, nor one that comes the moment before it waits.
    """
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None  # this is a coroutine
    if threading.current_thread() is not threading.main_thread():
        return await watching  # a test's: signals are for the main thread
    loop.add_signal_handler(signal.SIGINT, task.cancel)
    try:
        return await watching
    finally:
        loop.remove_signal_handler(signal.SIGINT)


async def _watch_one(address: str, saga_id: str) -> int:
    output = console()
    last = Saga()
    view: SagaScreen | NewsLines = SagaScreen(output) if output.is_terminal else NewsLines(output)
    async with sagas_at(address) as sagas, aclosing(changes_of(sagas, saga_id, view.lost)) as changes:
        with view:
            async for last in changes:
                view.show(last)
    return int(last.state != Saga.STATE_COMMITTED)


async def _print_each(address: str, saga_id: str) -> int:
    last, types, view = Saga(), None, Lines(console())
    async with sagas_at(address) as sagas, aclosing(changes_of(sagas, saga_id, view.lost)) as changes:
        async for last in changes:
            view.is_lost = False
            types = types or await types_at_hand(sagas, last)
            typer.echo(saga_json(last, types or DescriptorPool(), indent=None))
    return int(last.state != Saga.STATE_COMMITTED)


async def _watch_list(address: str, wanted: ListSagasRequest, limit: int) -> int:
    output = console()
    view: ListScreen | ListLines = (
        ListScreen(output, shows_progress_time=wanted.HasField("stalled_for"))
        if output.is_terminal
        else ListLines(output)
    )

    def room() -> int:
        fitting = max(1, output.height - LINES_AROUND) if output.is_terminal else DEFAULT_LIMIT
        return limit or fitting

    async with sagas_at(address) as sagas, aclosing(lists_of(sagas, wanted, room, view.lost)) as lists:
        with view:
            async for found in lists:
                view.show(found)
    return 0


ASK_INTERVAL_S = 1.0
"""How often the list is asked for."""

Lost = Callable[[], None]


async def changes_of(sagas: SagaServiceStub, saga_id: str, lost: Lost) -> AsyncGenerator[Saga]:
    """A saga as it is, then each time it changes, until nothing is left to do.

    Arguments:
        sagas: the coordinator.
        saga_id: the saga.
        lost: called each time the coordinator doesn't answer any more; it is asked until it does. Before it has
            answered once, that is an error instead.
    """
    request, pauses, heard = WatchSagaRequest(saga_id=saga_id), Pauses(), False
    while True:
        stream = sagas.WatchSaga(request)
        try:
            async for message in stream:
                request.known_write_count, pauses, heard = message.saga.write_count, Pauses(), True
                yield message.saga
            return
        except grpc.aio.AioRpcError as error:
            with _cancellation_heard():
                if not heard or error.code() not in BROKEN_OFF:
                    raise
        finally:
            stream.cancel()
        lost()
        await asyncio.sleep(pauses.next_s())


async def lists_of(
    sagas: SagaServiceStub, wanted: ListSagasRequest, limit: Callable[[], int], lost: Lost
) -> AsyncGenerator[list[Saga]]:
    """The newest sagas of those that are wanted, again and again; `limit` says how many, `lost` is as above."""
    pauses, heard = Pauses(), False
    while True:
        try:
            with _cancellation_heard():
                found = [saga async for saga in newest(sagas, wanted, limit())]
        except grpc.aio.AioRpcError as error:
            if not heard or error.code() not in BROKEN_OFF:
                raise
            lost()
            await asyncio.sleep(pauses.next_s())
            continue
        pauses, heard = Pauses(), True
        yield found
        await asyncio.sleep(ASK_INTERVAL_S)


@contextmanager
def _cancellation_heard() -> Generator[None]:
    """gRPC keeps a cancellation to itself where a call ends in the same moment, and Ctrl-C would be lost."""
    try:
        yield
    finally:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise asyncio.CancelledError
