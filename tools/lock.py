"""Resolves dependencies with uv and writes the lock files (`make lock`).

Markers let one resolution cover every supported Python and platform. The files name no index, so any mirror works;
hashes verify the downloads.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
COMMON = ("--universal", "--python-version", "3.11", "--generate-hashes", "--no-annotate", "--no-header", "--quiet")
NAMELESS = ("--no-emit-index-url", "--no-emit-find-links")
DEMO_EXTRAS = ("--extra=coordinator", "--extra=cli", "--extra=barrier", "--extra=console")

LOCKS = {
    "requirements/dev.txt": (
        "pyproject.toml",
        "--all-extras",
        "--group",
        "dev",
        "--constraint",
        "requirements/constraints.txt",
    ),
    # A subset of the same versions, so that `make demo` need not install the test tools and google-adk.
    "requirements/demo.txt": (
        "pyproject.toml",
        *DEMO_EXTRAS,
        "--group=editable",
        "--group=demo",
        "--constraint",
        "requirements/dev.txt",
    ),
    # These are installed on top of the test tools, so they share their versions.
    "requirements/vendors.txt": ("requirements/vendors.in", "--constraint", "requirements/dev.txt"),
    "requirements/image.txt": (
        "pyproject.toml",
        *DEMO_EXTRAS,
        "--extra=prometheus",
        "--group=editable",
        "--constraint",
        "requirements/dev.txt",
    ),
    "requirements/docs.txt": (
        "pyproject.toml",
        "--extra",
        "cli",
        "--group",
        "docs",
        "--constraint",
        "requirements/constraints.txt",
    ),
    "requirements/bench.txt": (
        "pyproject.toml",
        "requirements/bench.in",
        "--constraint",
        "requirements/constraints.txt",
    ),
    "requirements/proto.txt": ("requirements/proto.in",),
    "requirements/release.txt": ("requirements/release.in",),
    "requirements/lock.txt": ("requirements/lock.in",),
}


def main() -> int:
    """Write every lock; further arguments go to uv, for example --upgrade."""
    uv = shutil.which("uv", path=str(Path(sys.executable).parent))
    if uv is None:
        sys.stderr.write("uv is missing in this environment: run 'make lock', it makes the right one\n")
        return 1
    for lock, sources in LOCKS.items():
        command = [uv, "pip", "compile", *COMMON, *NAMELESS, *sources, "--output-file", lock, *sys.argv[1:]]
        code = subprocess.run(command, cwd=CHECKOUT, check=False).returncode
        if code:
            return code
        print(f"lock: {lock}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
