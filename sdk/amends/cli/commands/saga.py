"""The commands that start a saga and look at one: `saga start`, `saga get`.

The commands that do something to a saga: `saga abort`, `saga run-now`, `saga terminate`."""

from __future__ import annotations

import asyncio
from typing import Annotated

import grpc
import typer
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.duration_pb2 import Duration

from amends._client.notices import trouble
from amends._formats import cut
from amends.cli.commands import watch as watching
from amends.cli.connection import (
    BROKEN_OFF,
    CALL_TIMEOUT_S,
    DEFAULT_COORDINATOR,
    Coordinator,
    explain,
    operator_at,
    reason_of,
    sagas_at,
)
from amends.cli.errors import CommandError
from amends.cli.options import Reason, login_name, read_labels
from amends.cli.payloads import input_from_json, read_text, saga_json, types_of
from amends.cli.render.show import console, saga_state
from amends.cli.render.views import SagaPicture
from amends.v1.operator_service_pb2 import RunSagaNowRequest, TerminateSagaRequest
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import (
    AbortSagaRequest,
    GetSagaDefinitionRequest,
    GetSagaRequest,
    StartSagaRequest,
    StartSagaResponse,
    WaitSagaRequest,
)
from amends.v1.saga_service_pb2_grpc import SagaServiceStub

FIRST_WAIT_S, WAIT_S = 3, 30
LONGEST_WHY = 1_000
NOT_OVER = (Saga.STATE_RUNNING, Saga.STATE_COMPENSATING)

saga_commands = typer.Typer(
    help="Start sagas and look at them.", no_args_is_help=True, rich_markup_mode=None, add_completion=False
)


@saga_commands.command()
def start(
    definition: Annotated[str, typer.Argument(metavar="DEFINITION", help="Name of a registered definition.")],
    payload: Annotated[
        str, typer.Option("--input", metavar="JSON|@FILE", help="The input as JSON; @FILE reads it, @- from a pipe.")
    ],
    saga_id: Annotated[
        str | None, typer.Option("--id", help="The saga's id; makes repeating safe.  [default: new]")
    ] = None,
    label: Annotated[list[str] | None, typer.Option(metavar="KEY=VALUE", help="A label; may be repeated.")] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for its end, show it, and exit with 0 only if it committed.")
    ] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Start a saga of a registered definition. With the id of a saga that exists it shows that one."""
    if saga_id == "":
        raise CommandError("--id is empty.", "Give an id, or leave --id out for a new one.")
    text, labels = read_text(payload, "the input"), read_labels(label or [])

    async def begin() -> Saga:
        async with sagas_at(coordinator) as sagas:
            found = await sagas.GetSagaDefinition(GetSagaDefinitionRequest(name=definition), timeout=CALL_TIMEOUT_S)
            request = StartSagaRequest(
                saga_id=saga_id or "",
                definition_name=definition,
                definition_version=found.definition.version,
                input=input_from_json(found.definition, text),
                labels=labels,
            )
            answer = await _start(sagas, request, coordinator)
            verb = "started" if answer.started else "exists already"
            typer.echo(f"saga {cut(answer.saga.saga_id)} {verb}: {saga_state(answer.saga)}")
            return await _ended(sagas, answer.saga.saga_id, coordinator) if wait else answer.saga

    saga = asyncio.run(begin())
    if wait:
        console().print(SagaPicture(saga))
        raise typer.Exit(int(saga.state != Saga.STATE_COMMITTED))


@saga_commands.command(short_help="Show a saga: each ledger row and attempt, and their times.")
def get(
    saga_id: Annotated[str, typer.Argument(metavar="ID", help="The saga's id.", show_default=False)],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, payloads included.")] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow", help="Go on until it ends, and exit with 0 only if it committed; with --json a line each."
        ),
    ] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Show a saga: a tree with a branch per ledger row and a line per attempt, and their times as bars."""
    if follow:
        watching.follow(coordinator, saga_id, as_json=as_json)

    async def fetch() -> tuple[Saga, DescriptorPool]:
        async with sagas_at(coordinator) as sagas:
            saga = (await sagas.GetSaga(GetSagaRequest(saga_id=saga_id), timeout=CALL_TIMEOUT_S)).saga
            return saga, await types_of(sagas, saga) if as_json else DescriptorPool()

    saga, types = asyncio.run(fetch())
    if as_json:
        typer.echo(saga_json(saga, types))
    else:
        console().print(SagaPicture(saga))


async def _start(sagas: SagaServiceStub, request: StartSagaRequest, address: str) -> StartSagaResponse:
    """Start it; a call that breaks off leaves open whether the saga began, and the error says so."""
    try:
        return await sagas.StartSaga(request, timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        if reason_of(error) or error.code() not in BROKEN_OFF:
            raise
        again = (
            f"repeat the command, with --id {request.saga_id} that is safe."
            if request.saga_id
            else "look with `amends saga list` before you repeat it. With --id repeating is safe."
        )
        raise CommandError(next(explain(error, address)), f"Whether the saga began is not known: {again}") from error


async def _ended(sagas: SagaServiceStub, saga_id: str, address: str) -> Saga:
    """The saga with its rows, once it has ended or can't go on without a person. What holds it up is told meanwhile."""
    wait_s, told = FIRST_WAIT_S, ""
    try:
        while True:
            request = WaitSagaRequest(saga_id=saga_id, wait_timeout=Duration(seconds=wait_s))
            waited = (await sagas.WaitSaga(request, timeout=wait_s + CALL_TIMEOUT_S)).saga
            saga = (await sagas.GetSaga(GetSagaRequest(saga_id=saga_id), timeout=CALL_TIMEOUT_S)).saga
            if waited.state not in NOT_OVER:
                return saga
            why = trouble(saga)
            if why and why != told:
                typer.echo(cut(why, LONGEST_WHY), err=True)
                told = why
            wait_s = WAIT_S if why else min(2 * wait_s, WAIT_S)
    except grpc.aio.AioRpcError as error:
        raise CommandError(
            next(explain(error, address)),
            f"The saga is durable and goes on by itself: ask again with `amends saga get {saga_id}`.",
        ) from error


SagaId = Annotated[str, typer.Argument(metavar="ID", help="The saga's id.", show_default=False)]


def abort(saga_id: SagaId, reason: Reason, coordinator: Coordinator = DEFAULT_COORDINATOR) -> None:
    """Have a saga rolled back, if it isn't past its point of no return; safe to repeat."""

    async def send() -> Saga:
        async with sagas_at(coordinator) as sagas:
            request = AbortSagaRequest(saga_id=saga_id, reason=reason, claimed_actor=login_name())
            return (await sagas.AbortSaga(request, timeout=CALL_TIMEOUT_S)).saga

    _tell(asyncio.run(send()), "abort accepted")


def run_now(saga_id: SagaId, reason: Reason = "", coordinator: Coordinator = DEFAULT_COORDINATOR) -> None:
    """Have tried now whatever a saga waits to try again."""

    async def send() -> Saga:
        async with operator_at(coordinator) as operator:
            request = RunSagaNowRequest(saga_id=saga_id, reason=reason, claimed_actor=login_name())
            return (await operator.RunSagaNow(request, timeout=CALL_TIMEOUT_S)).saga

    saga = asyncio.run(send())
    stands_still = saga.state == Saga.STATE_COMPENSATION_FAILED
    _tell(saga, "nothing of it waits to be tried again, only for a person" if stands_still else "due now")


def terminate(saga_id: SagaId, reason: Reason, coordinator: Coordinator = DEFAULT_COORDINATOR) -> None:
    """Stop a saga where it is: from then on only what a person retries is called."""

    async def send() -> Saga:
        async with operator_at(coordinator) as operator:
            request = TerminateSagaRequest(saga_id=saga_id, reason=reason, claimed_actor=login_name())
            return (await operator.TerminateSaga(request, timeout=CALL_TIMEOUT_S)).saga

    _tell(asyncio.run(send()), "terminated")


def _tell(saga: Saga, what: str) -> None:
    saga_id = cut(saga.saga_id)
    typer.echo(f"saga {saga_id}: {what}; it is {saga_state(saga)}")
    if saga.attention_required:
        typer.echo(f"what is left to decide: `amends deadletter list --saga {saga_id}`")
