"""Prints the public surface of the amends on PYTHONPATH, one fact per line.

A later release must print every line that an earlier one prints, and must add no `required` line to an existing name.
"""

import asyncio
import inspect
import sys
from importlib import import_module
from importlib.util import find_spec

import typer
from sqlalchemy.schema import CreateTable

from amends import barrier, outbox
from amends.cli.app import app
from amends.outbox.nats import NatsPublisher
from amends_coordinator.settings import Settings
from amends_coordinator.telemetry import names

PACKAGES = ("amends", "amends.participant", "amends.barrier", "amends.outbox", "amends.testing")
LATER_PACKAGES = ("amends.adk", "amends.django", "amends.http", "amends.langgraph")
"""The first 0.1.0 release has none of these."""


def describe(name, value):
    yield name
    if not callable(value) or not str(getattr(value, "__module__", "")).startswith("amends"):
        return
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # an exception that inherits its constructor
        return
    yield f"{name} is ours"  # A method that a class inherits from a library has no lines for its arguments.
    for position, parameter in enumerate(parameters):
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            yield f"{name} takes {parameter.name}"
            if parameter.default is parameter.empty:
                yield f"{name} required {parameter.name}"
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{name} takes {parameter.name} at {position}"


def sdk():
    exports = {
        f"{package.__name__}.{name}": getattr(package, name)
        for package in map(import_module, (*PACKAGES, *filter(find_spec, LATER_PACKAGES)))
        for name in package.__all__
    }
    for name, value in (exports | {"NatsPublisher": NatsPublisher}).items():
        yield from describe(name, value)
        for member in dir(value) if inspect.isclass(value) else ():
            # asyncio defines the methods of an event loop, whether or not `VirtualLoop` overrides them.
            is_asyncio = issubclass(value, asyncio.AbstractEventLoop) and hasattr(asyncio.AbstractEventLoop, member)
            if not (member.startswith("_") or is_asyncio):
                yield from describe(f"{name}.{member}", getattr(value, member, None))


def cli(name, command):
    yield name
    for parameter in command.params:
        yield from (f"{name} {flag}" for flag in parameter.opts + parameter.secondary_opts if flag.startswith("-"))
    for child_name, child in getattr(command, "commands", {}).items():
        yield from cli(f"{name} {child_name}", child)


def surface():
    yield from sdk()
    yield from (f"telemetry {name}" for name in vars(names).values() if str(name).startswith("amends."))
    yield from cli("amends", typer.main.get_command(app))
    yield from (f"setting {name}" for name in Settings.model_fields)
    for table in (*barrier.TABLES.sorted_tables, *outbox.TABLES.sorted_tables):
        yield " ".join(str(CreateTable(table)).split())


if __name__ == "__main__":
    sys.stdout.write("\n".join(surface()))
