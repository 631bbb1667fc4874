"""Runs a bulk command with a progress bar, and reports what it left undone."""

import sys

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

from amends._operator.bulk import BulkProgress, PacedRun
from amends._shared.formats import LONGEST_ERROR, cut
from amends.cli.connection import ADVICE
from amends.cli.render.show import console

REFUSALS_SHOWN = 20


async def apply_and_report(
    run: PacedRun, *, noun: str, applied: str, skipped: str, refusal_limit: int | None = REFUSALS_SHOWN
) -> None:
    """Print the counts under these names, even after an error or an interrupt."""
    progress = run.progress
    parts = (BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    try:
        with Progress(*parts, console=console(sys.stderr), disable=not sys.stderr.isatty()) as bar:
            task = bar.add_task(applied, total=progress.total)
            await run.apply(lambda _: bar.update(task, completed=progress.done))
    finally:
        counts = f"{progress.applied} {applied}, {progress.skipped} {skipped}, {len(progress.refused)} refused"
        typer.echo(f"{progress.total} {noun}: {counts}")
        _report_undone(progress, refusal_limit)


def _report_undone(progress: BulkProgress, refusal_limit: int | None) -> None:
    for refused_id, error in list(progress.refused.items())[:refusal_limit]:
        typer.echo(f"  {cut(refused_id, 256)}: {cut(error.message, LONGEST_ERROR)} ({cut(error.reason)})", err=True)
    reasons = {error.reason for error in progress.refused.values()}
    for reason in sorted(reasons & ADVICE.keys()):
        typer.echo(f"{reason}: {ADVICE[reason]}", err=True)
    if progress.done < progress.total:
        typer.echo("stopped early; run the same command again to continue", err=True)
