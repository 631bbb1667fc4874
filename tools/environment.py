"""Creates a virtual environment in the checkout from a hashed lock file.

It runs before anything is installed, so it uses only the standard library. A file lock serializes concurrent runs.
"""

import argparse
import fcntl
import hashlib
import importlib.util
import subprocess
import sys
import venv
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent


def main() -> int:
    """Create the environment and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", help="where the environment goes, for example .venv")
    parser.add_argument("--lock", required=True, help="requirements file with hashes")
    parser.add_argument("--project", action="store_true", help="also install the project itself, editable")
    parser.add_argument("--stamp", default=".ready", help="make's stamp file; one for each lock of an environment")
    options = parser.parse_args()
    folder = CHECKOUT / options.folder
    folder.mkdir(exist_ok=True)
    with (folder / ".lock").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        return make(folder, CHECKOUT / options.lock, folder / options.stamp, project=options.project)


def make(folder: Path, lock: Path, stamp: Path, *, project: bool) -> int:
    """Create or update the environment, and write make's stamp file."""
    wanted = fingerprint(lock, project=project)
    if stamp.exists() and stamp.read_text() == wanted:
        stamp.touch()
        return 0
    first = "" if stamp.exists() else ", once; this takes a minute or two"
    print(f"{folder.name}: installing from {lock.relative_to(CHECKOUT)}{first}", flush=True)
    python = folder / "bin" / "python"
    if importlib.util.find_spec("ensurepip") is None:
        sys.stderr.write(f"{sys.executable} cannot create environments (no ensurepip): install its venv package\n")
        return 1
    if not (folder / "bin" / "pip").exists():
        venv.EnvBuilder(with_pip=True, symlinks=True).create(folder)
    pip = [str(python), "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
    # A lock is complete. Without --no-deps, an older pip resolves a dependency that has extras to its newest version.
    steps = [[*pip, "--require-hashes", "--no-deps", "--requirement", str(lock)]]
    if project:
        steps.append([*pip, "--no-deps", "--no-build-isolation", "--editable", str(CHECKOUT)])
    for step in steps:
        code = subprocess.run(step, check=False, stdin=subprocess.DEVNULL).returncode
        if code:
            sys.stderr.write(f"{folder.name}: pip failed, see above; once that is repaired, run the same make again\n")
            return code
    stamp.write_text(wanted)
    return 0


def fingerprint(lock: Path, *, project: bool) -> str:
    """Fingerprint the inputs, so that a changed timestamp alone causes no reinstall."""
    parts = [lock.read_bytes()]
    if project:
        parts.append((CHECKOUT / "pyproject.toml").read_bytes())
    return hashlib.sha256(b"\0".join(parts)).hexdigest()


if __name__ == "__main__":
    sys.exit(main())
