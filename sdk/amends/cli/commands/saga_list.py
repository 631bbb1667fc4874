"""The `amends saga list` command."""

import asyncio
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from amends.cli.connection import DEFAULT_COORDINATOR, Coordinator, connect
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import USAGE, CommandError
from amends.cli.options import (
    DEFAULT_LIMIT,
    with_filters,
)
from amends.cli.render.rows import SagaTable
from amends.cli.render.terminal import console
from amends.v1.saga_service_pb2 import (
    ListSagasRequest,
)

if TYPE_CHECKING:
    from amends.cli.operator.payloads import SagaEncoder


@with_filters
def list_sagas(
    filters: ListSagasRequest,
    *,
    limit: Annotated[
        int | None,
        typer.Option(min=1, help=f"Maximum number of sagas.  [default: {DEFAULT_LIMIT}, or all with --json]"),
    ] = None,
    lists_all: Annotated[bool, typer.Option("--all", help="List every matching saga.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one line of JSON per saga, with payloads.")] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """List the sagas that match all filters, newest first.

    For --stalled-for, a sleep counts as progress, and a retry does not. A wait for a signal counts as stalled, unless
    you add --without-waits. A parent that only waits for children has their progress. A saga that waits for locks, for
    a hold or in a queue that moves is not stalled.
    """
    if lists_all and limit:
        raise CommandError("Give either --all or --limit.", exit_code=USAGE)
    most = limit or (sys.maxsize if lists_all or as_json else DEFAULT_LIMIT)
    table = SagaTable(console(), shows_progress_time=filters.HasField("stalled_for"))

    async def fetch() -> int:
        async with connect(coordinator) as api:
            count = 0
            encoder = _json_encoder(api) if as_json else None
            # The extra saga shows whether the limit has cut the list.
            async for saga in api.newest_sagas(filters, most + 1):
                count += 1
                if count <= most and encoder:
                    typer.echo(await encoder.encode(saga))
                elif count <= most:
                    table.add(saga)
            return count

    count = asyncio.run(fetch())
    table.flush()
    if not count:
        typer.echo("no sagas match the filters" if filters.ByteSize() else "no sagas", err=True)
    elif count > most:
        typer.echo(f"these are the {'first' if filters.lock_name else 'newest'} {most}; --limit shows more", err=True)


def _json_encoder(api: Connection) -> "SagaEncoder":
    from amends.cli.operator.payloads import SagaEncoder  # slow to import

    return SagaEncoder(api)
