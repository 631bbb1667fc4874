"""The entry point of the `amends` command."""

from __future__ import annotations

import gc
import signal
import sys

EXTRA_MODULES = {"rich", "typer"}


def main() -> int:
    """Run the command in `sys.argv` and return its exit code."""
    # Ctrl-C during the imports should exit without a traceback.
    previous_handler = signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.set_threshold(10_000)  # Imports leave little garbage, and looking for it takes a tenth of their time.
    try:
        from amends.cli.app import run
    except ModuleNotFoundError as error:
        if (error.name or "").split(".")[0] not in EXTRA_MODULES:
            raise
        sys.stderr.write('The amends command needs the cli extra. In a checkout, run: pip install ".[cli]"\n')
        return 1
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    return run()
