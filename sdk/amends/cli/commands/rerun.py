"""The `amends saga rerun` command."""

import asyncio
from typing import Annotated

import typer

from amends._client.filters import Kind, filter_names, option_name
from amends._operator.bulk import DEFAULT_RATE_PER_S
from amends._operator.errors import USAGE, CommandError
from amends._operator.reruns import BulkRerun
from amends._shared.formats import cut
from amends._shared.inputs import clean
from amends.cli.bulk import apply_and_report
from amends.cli.connection import DEFAULT_COORDINATOR, Coordinator, call, connect
from amends.cli.options import Reason, login_name, trimmed, with_filters
from amends.v1.operator_service_pb2 import RerunSagaRequest
from amends.v1.saga_service_pb2 import ListSagasRequest


@with_filters
def rerun(
    filters: ListSagasRequest,
    *,
    context: typer.Context,
    saga_id: Annotated[
        str | None, typer.Argument(metavar="ID", callback=trimmed, help="The saga's id, in place of filters.")
    ] = None,
    reason: Reason,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm a rerun by filters. Without it, nothing starts.")] = False,
    rate: Annotated[float, typer.Option(metavar="N", help="Maximum number of sagas per second.")] = DEFAULT_RATE_PER_S,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check each saga, and start nothing.")] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Run rolled-back sagas again, as new sagas. Safe to interrupt and repeat.

    The new saga has the id ID~re-run, the same input, labels and metadata, and the default version of the definition.
    Its steps get new idempotency keys. The application was told of the rollback, so check that it has not tried again.

    Filters select compensated sagas, oldest first. They leave out children. They also leave out reruns and aborted or
    terminated sagas, which need their id. If the coordinator refuses a saga, the command says why and exits with 1.
    """
    _reject_empty_filters(context)
    has_filters = bool(filters.ByteSize())
    if has_filters == (saga_id is not None):
        raise CommandError("Give either a saga's id or filters, such as --definition and --since.", exit_code=USAGE)
    is_dry_run = dry_run or (has_filters and not yes)
    command = RerunSagaRequest(reason=reason, claimed_actor=login_name(), validate_only=is_dry_run)
    if saga_id is not None:
        command.saga_id = saga_id
        _rerun_one(coordinator, command)
        return
    selection = _rerun_matching(coordinator, command, filters, rate=rate)
    has_refusals = asyncio.run(selection)
    if not (yes or dry_run):
        raise CommandError("A rerun repeats each saga's steps. Check the counts, then add --yes.", exit_code=USAGE)
    raise typer.Exit(1 if has_refusals else 0)


def _reject_empty_filters(context: typer.Context) -> None:
    """These filters match everything when empty, which an unset shell variable must not cause."""
    for name in filter_names(Kind.TEXT, Kind.TIME, Kind.DURATION):
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE" and not clean(context.params[name]):
            raise CommandError(f"Invalid {option_name(name)}: the value is empty.", exit_code=USAGE)


def _rerun_one(coordinator: str, command: RerunSagaRequest) -> None:
    response = call(coordinator, lambda api: api.operator.RerunSaga, command)
    rerun_id = cut(response.rerun_saga_id, 128)
    if not response.started:
        result = f"already rerun as {rerun_id}; nothing was started"
    elif command.validate_only:
        result = f"would be rerun as {rerun_id}; nothing was started"
    else:
        result = f"rerun as {rerun_id}; see `amends saga get {rerun_id}`"
    typer.echo(f"saga {cut(command.saga_id, 128)}: {result}")


async def _rerun_matching(
    coordinator: str, command: RerunSagaRequest, filters: ListSagasRequest, *, rate: float
) -> bool:
    """Return whether the coordinator refused a saga."""
    async with connect(coordinator) as api:
        try:
            run = BulkRerun(api, command, rate_per_s=rate)
        except ValueError as error:
            raise CommandError(f"Cannot start: {error}.", exit_code=USAGE) from error
        await run.select(filters)
        for cause, count in run.causes.most_common():
            place = f" at {cut(cause.step)}" if cause.step else ""
            typer.echo(f"{count:>5} of {cut(cause.definition)}, {cut(cause.reason)}{place}")
        for kind, count in run.left_out.items():
            typer.echo(f"{count:>5} left out: {kind}")
        applied = "would start" if command.validate_only else "started"
        await apply_and_report(run, noun="sagas", applied=applied, skipped="already rerun", refusal_limit=None)
    return bool(run.progress.refused)
