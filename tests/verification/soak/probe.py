"""`python -m tests.verification.soak.probe FILE MODULE` runs a module. Each SIGUSR1 writes object counts to FILE."""

import gc
import json
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path


def write_counts(file: Path) -> None:
    """Collect the youngest generation and count what remains. A full collection would hide a node's old garbage."""
    counts = {"garbage": gc.collect(0), "blocks": sys.getallocatedblocks()}
    types = Counter(type(each).__qualname__ for each in gc.get_objects())
    file.with_suffix(".part").write_text(json.dumps({**counts, "types": types}))
    file.with_suffix(".part").replace(file)


if __name__ == "__main__":
    counts_file = Path(sys.argv[1])
    signal.signal(signal.SIGUSR1, lambda *_: write_counts(counts_file))
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
