"""MkDocs hook that generates the CLI reference from the commands' help texts."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
MARKER = "<!-- cli reference -->"


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace the marker with Typer's Markdown for every command."""
    if MARKER not in markdown:
        return markdown
    reference = subprocess.check_output(
        [sys.executable, "-m", "typer", "amends.cli.app", "utils", "docs", "--name", "amends"],
        env={**os.environ, "PYTHONPATH": str(CHECKOUT / "sdk"), "PYTHONUTF8": "1"},
        encoding="utf-8",
    )
    return markdown.replace(MARKER, f"#{reference}")  # Demote Typer's title: the page has its own.
