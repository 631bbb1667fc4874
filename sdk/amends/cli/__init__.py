"""The entry point of the `amends` command."""

from __future__ import annotations

import gc
import sys
from importlib.util import find_spec

from amends.cli.signals import default_sigint

EXTRA_MODULES = {"rich", "typer"}


def main() -> int:
    """Run the command in `sys.argv` and return its exit code."""
    if not all(map(find_spec, EXTRA_MODULES)):
        sys.stderr.write("The amends command needs the cli extra. Add the extra to your install command: amends[cli]\n")
        return 1
    gc.set_threshold(10_000)  # Imports leave little garbage, and looking for it takes a tenth of their time.
    with default_sigint():
        from amends.cli.app import run
    return run()
