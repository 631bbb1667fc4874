"""The `amends signal` commands."""

from typing import Annotated

import typer
from rich.text import Text

from amends._payloads.any_json import dump_json
from amends._text.formats import cut, instant, shown_key
from amends._text.inputs import clean
from amends.cli.bulk import apply_and_report
from amends.cli.connection import DEFAULT_COORDINATOR, Coordinator, connect, run_async
from amends.cli.operator.bulk import DEFAULT_RATE_PER_S
from amends.cli.operator.errors import UsageError
from amends.cli.operator.filters import read_key
from amends.cli.operator.kept_signals import BulkDiscard, discard_signal, kept_filters, kept_status, redirect_signal
from amends.cli.operator.payloads import SagaEncoder
from amends.cli.options import Reason, command_group, login_name, trimmed
from amends.cli.render.terminal import columns, print_lines
from amends.v1.operator_service_pb2 import (
    DiscardKeptSignalRequest,
    KeptSignal,
    RedirectKeptSignalRequest,
)

SignalId = Annotated[str, typer.Argument(metavar="ID", callback=trimmed, description="From `amends signal list`.")]
Definition = Annotated[str | None, typer.Option(metavar="NAME", description="Sent to this saga function.")]
SignalName = Annotated[str | None, typer.Option(metavar="NAME", description="With this signal name.")]
Key = Annotated[str | None, typer.Option(metavar="TEXT", description="Sent to this key.")]
Until = Annotated[str | None, typer.Option(metavar="TIME", description="Arrived at or before TIME: 7d (ago), a date.")]

signal_commands = command_group("List, redirect and discard unclaimed signals.")


@signal_commands.command("list")
@run_async
async def list_signals(
    *,
    definition: Definition = None,
    signal: SignalName = None,
    key: Key = None,
    until: Until = None,
    as_json: Annotated[bool, typer.Option("--json", description="Print JSON lines, with the payloads.")] = False,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """List the signals that were sent to a key, and that no saga has stored, oldest first."""
    filters = kept_filters(definition=definition, signal=signal, key=key, until=until)
    rows: list[list[Text]] = []
    async with connect(coordinator) as api:
        encoder = SagaEncoder(api)
        async for page in api.pages(api.operator.ListKeptSignals, filters):
            for kept in page.kept_signals:
                if as_json:
                    typer.echo(dump_json(await encoder.kept_signal_dict(kept), indent=None))
                else:
                    rows.append(_cells(kept))

    if rows:
        print_lines(columns(["ID", "DEFINITION", "SIGNAL", "KEY", "EVENT", "ARRIVED", "STATUS"], rows))
    elif not as_json:
        typer.echo("no kept signals match the filters" if filters.ByteSize() else "no kept signals", err=True)


@signal_commands.command()
@run_async
async def redirect(
    signal_id: SignalId,
    *,
    key: Annotated[str, typer.Option(metavar="TEXT", description="The right key.")] = "",
    saga: Annotated[str, typer.Option(metavar="ID", callback=trimmed, description="A saga of its definition.")] = "",
    reason: Reason,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Send a kept signal to a key or to a saga. If that saga refuses it, nothing changes, and the exit code is 1."""
    if bool(key) == bool(saga):
        raise UsageError("Give either --key or --saga.")

    request = RedirectKeptSignalRequest(
        kept_signal_id=signal_id, key=key and read_key(key), saga_id=saga, reason=reason, claimed_actor=login_name()
    )
    async with connect(coordinator) as api:
        holder = await redirect_signal(api, request)
    typer.echo(f"saga {cut(holder)}: signal accepted" if holder else "signal kept, because no saga holds that key yet")


@signal_commands.command()
@run_async
async def discard(  # noqa: PLR0913 - the options are given by name
    signal_id: Annotated[
        str | None,
        typer.Argument(metavar="ID", callback=trimmed, description="From `amends signal list`, in place of filters."),
    ] = None,
    *,
    definition: Definition = None,
    signal: SignalName = None,
    key: Key = None,
    until: Until = None,
    reason: Reason,
    yes: Annotated[
        bool, typer.Option("--yes", description="Confirm the filters. Without it, they only count.")
    ] = False,
    rate: Annotated[
        float, typer.Option(metavar="N", description="Maximum number of signals per second.")
    ] = DEFAULT_RATE_PER_S,
    coordinator: Coordinator = DEFAULT_COORDINATOR,
) -> None:
    """Erase a kept signal, or all that match the filters. Their senders are not told."""
    given = [value for value in (definition, signal, key, until) if value is not None]
    if bool(given) == (signal_id is not None):
        raise UsageError("Give either a signal's id or filters, such as --definition and --until.")
    if not all(map(clean, given)):  # An unset shell variable must not select more signals.
        raise UsageError("Invalid filter: its value is empty.")
    filters = kept_filters(definition=definition, signal=signal, key=key, until=until)

    request = DiscardKeptSignalRequest(kept_signal_id=signal_id or "", reason=reason, claimed_actor=login_name())
    async with connect(coordinator) as api:
        if not given:
            await discard_signal(api, request)
            typer.echo("signal discarded")
            return

        run = BulkDiscard(api, request, rate_per_s=rate)
        await run.select(filters)
        if not yes:
            typer.echo(f"{run.progress.total} signals would be discarded")
            raise UsageError("A discard cannot be undone. Check the signals with `amends signal list`, then add --yes.")
        await apply_and_report(run, noun="signals", applied="discarded", skipped="already gone")
    raise typer.Exit(1 if run.progress.refused else 0)


def _cells(signal: KeptSignal) -> list[Text]:
    texts = [cut(text, 256) for text in (signal.definition_name, signal.step, shown_key(signal.key), signal.event_id)]
    return [Text(signal.kept_signal_id, "bold"), *map(Text, [*texts, instant(signal.create_time), kept_status(signal)])]
