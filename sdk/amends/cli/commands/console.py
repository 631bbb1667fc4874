"""`amends console`, and the console of `amends dev`. Both import the web server only when they run."""

import asyncio
import signal
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Annotated

import typer

import amends
from amends._client.connection.channel import check_target
from amends._process.extras import require_extra
from amends._text.formats import escape
from amends._text.inputs import variable
from amends.cli.connection import (
    DEFAULT_COORDINATOR,
    SET_ADDRESS,
    Coordinator,
    is_ledger_alone,
    is_ledger_url,
)
from amends.cli.console.config import DEFAULT_PORT, Config
from amends.cli.global_options import credential_options
from amends.cli.operator.errors import CommandError
from amends.cli.options import TRACE_URL, TraceUrl, trimmed
from amends.errors import CredentialsError, EmbeddedError, InvalidAddressError
lazy from amends._embedded.ledger_reader import read_ledger
lazy from amends.cli.console.server import serve_console


def console(
    *,
    host: Annotated[str, typer.Option(callback=trimmed, description="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(ge=0, le=65_535, description="The port. 0 picks a free one.")] = DEFAULT_PORT,
    public_url: Annotated[
        str,
        typer.Option(
            metavar="URL", callback=trimmed, description="The URL of the console's TLS proxy, without a path."
        ),
    ] = "",
    trace_url: TraceUrl = "",
    insecure: Annotated[
        bool, typer.Option("--insecure", description="Serve other machines without HTTPS or authentication.")
    ] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Serve the web console until Ctrl-C or SIGTERM.

    If the coordinator requires authentication, each user signs in with their own token.

    The console has no rights of its own: it ignores AMENDS_TOKEN, and never acts with the roles of its client
    certificate. It keeps tokens in memory for at most 12 hours, so a restart signs everyone out, and several replicas
    need sticky sessions. Live updates count towards the user's request rate. An operator who is signed in can stop a
    bulk run even while no coordinator answers.

    In the browser, / finds a saga by its id, an idempotency key or a dead letter's id. j, k and Enter select a row, and
    g followed by a letter opens a page. The browser must support CSS light-dark().
    """
    require_extra("console")

    ledger_url = coordinator if is_ledger_alone(coordinator) else ""
    if is_ledger_url(coordinator):
        coordinator = amends.embedded_address(coordinator)
    try:
        check_target(coordinator)
    except InvalidAddressError as error:
        raise CommandError(str(error), SET_ADDRESS) from error

    config = Config(
        coordinator=coordinator,
        host=host.strip("[]"),
        port=port,
        public_url=public_url,
        trace_url=trace_url,
        insecure=insecure,
        credentials=credential_options.get({}),
    )
    asyncio.run(_serve_until_signal(config, ledger_url))


async def _serve_until_signal(config: Config, ledger_url: str) -> None:
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)

    async with AsyncExitStack() as stack:
        if ledger_url:
            try:
                config = replace(config, reader=await stack.enter_async_context(read_ledger(ledger_url)))
            except EmbeddedError as error:
                typer.echo(f"The console waits for the application: {escape(str(error))}", err=True)
        url = await stack.enter_async_context(serve_console(config))
        typer.echo(f"listening on {url}")
        await stopping.wait()


async def serve_dev_console(coordinator: str, port: int) -> None:
    """Serve the console until cancelled. If it cannot start, the coordinator runs without it."""
    try:
        config = Config(
            coordinator=coordinator, port=port, trace_url=variable(TRACE_URL), credentials=credential_options.get({})
        )
        async with serve_console(config, any_port=True) as url:
            typer.echo(f"console at {url}")
            await asyncio.Event().wait()
    except (CommandError, CredentialsError) as error:
        typer.echo(f"The console did not start: {error}", err=True)
