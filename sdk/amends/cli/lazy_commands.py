"""Imports each command when it is used, because together they load most of the SDK."""

from collections import UserDict
from importlib import import_module
from typing import Any, ClassVar, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from amends.cli.errors import PlainErrors
from amends.cli.signals import default_sigint


class Command(NamedTuple):
    """A function or a `typer.Typer` in a module of `amends.cli.commands`, with its line in `amends --help`."""

    module: str
    attribute: str
    summary: str | None = None


COMMANDS = {
    "dev": Command("node", "dev", "Run a development coordinator that prints saga events."),
    "serve": Command("node", "serve", "Run a coordinator until Ctrl-C or SIGTERM."),
    "console": Command("console", "console", "Serve the web console until Ctrl-C or SIGTERM."),
    "migrate": Command("node", "migrate", "Upgrade the ledger's schema to this release."),
    "generate": Command("generate", "generate", "Generate Python modules and stubs from your protos."),
    "export": Command("export", "export", "Write the .proto files of Python steps."),
    "check": Command("check", "check", "Validate saga definitions and explain each step."),
    "whoami": Command("token", "whoami", "Show the name and roles that your credentials have."),
    "version": Command("version", "version", "Print the version of amends."),
    "saga": Command("saga_group", "saga_commands", "Start, inspect and control sagas."),
    "definition": Command("definition", "definition_commands", "Register and inspect saga definitions."),
    "participant": Command("participant", "participant_commands", "List participants, and add or remove static ones."),
    "node": Command("cluster", "node_commands", "Inspect the coordinator nodes of a ledger."),
    "deadletter": Command("deadletter", "deadletter_commands", "List, retry and resolve dead letters."),
    "signal": Command("kept_signals", "signal_commands", "List, redirect and discard unclaimed signals."),
    "schedule": Command("schedule", "schedule_commands", "List, pause, run, backfill and delete schedules."),
    "hold": Command("hold", "hold_commands", "Pause and resume calls to participants."),
    "key": Command("key", "key_commands", "Manage the keys that encrypt payloads in the ledger."),
    "token": Command("token", "token_commands", "Create bearer tokens."),
}


# typer vendors click in a private package, so its command, context and formatter classes have no public import.
class LazyGroup(PlainErrors):
    """A group whose commands are in `table`."""

    table: ClassVar[dict[str, Command]]

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = _LoadedOnLookup(self.table)

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)


class LazyCommands(LazyGroup):
    """The root group. It lists `COMMANDS` without importing them."""

    table = COMMANDS

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        summaries = [TyperCommand(name, help=command.summary) for name, command in COMMANDS.items()]
        TyperGroup(commands=summaries).format_commands(ctx, formatter)


class _LoadedOnLookup(UserDict[str, Any]):
    def __getitem__(self, name: str) -> Any:
        command = self.data[name]
        if isinstance(command, Command):
            self.data[name] = _load(name, command)
        return self.data[name]


def _load(name: str, command: Command) -> object:
    with default_sigint():
        implementation = getattr(import_module(f"amends.cli.commands.{command.module}"), command.attribute)
    parent = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
    if isinstance(implementation, typer.Typer):
        parent.add_typer(implementation, name=name)
    else:
        parent.command(name, summary=command.summary)(implementation)
    return typer.main.get_group(parent).commands[name]
