"""The commands that run a coordinator on this machine, `serve` and `migrate`; its code is loaded only by them.

The command `dev`: a coordinator to play with, in one process on SQLite, that prints what happens as it happens."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import typer

from amends.cli.errors import CommandError
from amends.cli.render.events import Commentary

OWN_PACKAGES = {"amends", "amends_coordinator"}

LedgerUrl = Annotated[
    str | None,
    typer.Option(help="Where the ledger is: sqlite:///… or postgresql://… (AMENDS_LEDGER_URL).", metavar="URL"),
]


class LogLevel(StrEnum):
    """The least important lines to log."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    """How log lines look."""

    CONSOLE = "console"
    JSON = "json"


def serve(
    host: Annotated[str | None, typer.Option(help="The address to listen on (AMENDS_HOST).")] = None,
    port: Annotated[int | None, typer.Option(help="The port to listen on; 0 takes a free one (AMENDS_PORT).")] = None,
    ledger_url: LedgerUrl = None,
    insecure: Annotated[
        bool | None, typer.Option("--insecure", help="Listen where other machines reach it, without TLS.")
    ] = None,
    log_level: Annotated[LogLevel | None, typer.Option(help="The least important lines to log.")] = None,
    log_format: Annotated[LogFormat | None, typer.Option(help="How log lines look.")] = None,
) -> None:
    """Run a coordinator until it is told to stop (Ctrl-C or SIGTERM).

    What is not given here comes from the environment: every setting is AMENDS_ and its name.
    """
    # Until the coordinator listens to it, Ctrl-C ends the process at once: as an exception it would come in the middle
    # of loading some library, which may drop it.
    interrupted = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        with coordinator_extra():
            from amends_coordinator import bootstrap
        code = bootstrap.main(
            host=host,
            port=port,
            ledger_url=ledger_url,
            insecure=insecure,
            log_level=log_level and log_level.value,
            log_format=log_format and log_format.value,
        )
    finally:
        signal.signal(signal.SIGINT, interrupted)
    raise typer.Exit(code)


def migrate(ledger_url: LedgerUrl = None) -> None:
    """Bring the ledger's tables to the schema of this release; safe to repeat."""
    with coordinator_extra():
        from amends_coordinator import bootstrap
    try:
        typer.echo(bootstrap.migrate(ledger_url))
    except (bootstrap.SettingsError, bootstrap.LedgerError) as error:
        raise CommandError(f"the ledger can't be migrated: {error}") from error


@contextmanager
def coordinator_extra() -> Generator[None]:
    """Says in one sentence that what the coordinator needs is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        missing = (error.name or "").split(".")[0]
        if missing in OWN_PACKAGES:
            raise
        raise CommandError(
            f"the coordinator needs its extra (no module {missing}): pip install 'amends[coordinator]'"
        ) from error


KEPT = Path(".amends-dev.db")
PARTICIPANT_LEASE_S = 6.0
"""Short, so that a participant that was killed is missed while the one who killed it still looks."""
STOP_GRACE_S = 2.0
"""Short, so that Ctrl-C does not wait for a handler that hangs: its saga is what one looked at."""


def dev(
    port: Annotated[int | None, typer.Option(help="The port to listen on; 0 takes a free one (AMENDS_PORT).")] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help=f"Keep the ledger in {KEPT}, and go on with what is in it.")
    ] = False,
    ledger_url: Annotated[
        str, typer.Option(help="Where the ledger is, instead of a file that is forgotten.", metavar="URL")
    ] = "",
) -> None:
    """Run a coordinator to play with, and print each saga as it happens; Ctrl-C ends it.

    Unless it is told to keep it, its ledger is a file of its own that is deleted at the end.
    """
    if keep and ledger_url:
        raise CommandError("--keep and --ledger-url both say where the ledger is: give one of them.")
    # As for `serve`: until the coordinator listens to it, Ctrl-C ends the process at once.
    interrupted = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        with coordinator_extra():
            from amends_coordinator import bootstrap
        with playground(keep=keep, chosen=ledger_url) as ledger:
            commentary = Commentary(ledger=ledger.said)
            code = bootstrap.main(
                ready=commentary.ready,
                tell=commentary.tell,
                port=port,
                ledger_url=ledger.url,
                ledger_name=ledger.name,
                participant_lease_s=PARTICIPANT_LEASE_S,
                stop_grace_s=STOP_GRACE_S,
                log_level="warning",
                log_format="console",
            )
    finally:
        signal.signal(signal.SIGINT, interrupted)
    raise typer.Exit(code)


@dataclass(frozen=True, slots=True, kw_only=True)
class Playground:
    """The ledger to play with: its URL, its name (None: the usual one), and what to say of it."""

    url: str
    name: str | None
    said: str


@contextmanager
def playground(*, keep: bool, chosen: str) -> Generator[Playground]:
    """The ledger, for as long as it is played with."""
    if chosen:
        yield Playground(url=chosen, name=None, said="the ledger is the one you gave")
    elif keep:
        yield Playground(url=f"sqlite:///{KEPT}", name=None, said=f"the ledger is kept in {KEPT}")
    else:
        with tempfile.TemporaryDirectory(prefix="amends-dev-") as folder:
            # A name of its own: participants that go on running know keys by ledger, and ids will be used again.
            name = f"dev-{uuid4().hex[:12]}"
            said = "the ledger is forgotten at the end (--keep keeps it)"
            yield Playground(url=f"sqlite:///{folder}/ledger.db", name=name, said=said)
