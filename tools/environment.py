"""Creates a virtual environment in the checkout from a hashed lock file.

It runs before anything is installed, so it uses only the standard library. A file lock serializes concurrent runs.
"""

import argparse
import fcntl
import hashlib
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
NEWEST_LOCKED_PYTHON = (3, 15)
NO_WHEEL = re.compile(r"No matching distribution found for ([\w.-]+)")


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
    with (folder / ".make-lock").open("w") as guard:  # uv locks ".lock" itself, and would wait for it.
        fcntl.flock(guard, fcntl.LOCK_EX)
        return make(folder, CHECKOUT / options.lock, folder / options.stamp, project=options.project)


def make(folder: Path, lock: Path, stamp: Path, *, project: bool) -> int:
    """Create or update the environment, and write make's stamp file."""
    if has_another_python(folder):
        for part in (*folder.glob(".*ready"), folder / "pyvenv.cfg"):
            part.unlink()
        for name in ("bin", "lib"):
            shutil.rmtree(folder / name, ignore_errors=True)
    wanted = fingerprint(lock, project=project)
    if stamp.exists() and stamp.read_text() == wanted:
        stamp.touch()
        return 0
    first = "" if stamp.exists() else ", once; this takes a minute or two"
    print(f"{folder.name}: installing from {lock.relative_to(CHECKOUT)}{first}", flush=True)
    if not install_with_uv(folder, lock, project=project) and (problem := install(folder, lock, project=project)):
        sys.stderr.write(f"{problem}\n")
        return 1
    stamp.write_text(wanted)
    return 0


def install_with_uv(folder: Path, lock: Path, *, project: bool) -> bool:
    """Install with the uv that `UV` names, if any. It is faster than pip, but ignores pip's index and may fail."""
    if not (uv := os.environ.get("UV")):
        return False
    python = folder / "bin" / "python"
    if not python.exists():
        venv.EnvBuilder(symlinks=True).create(folder)
    command = [uv, "--quiet", "--no-cache", "pip", "install", "--python", str(python), "--no-deps"]
    # pip compiles bytecode too. Without it, the first tests would do so while they are timed.
    errors = run([*command, "--compile-bytecode", "--only-binary=:all:", "--require-hashes", "-r", str(lock)])
    if project and not errors:
        errors = run([*command, "--no-build-isolation", "--editable", str(CHECKOUT)])
    if errors:
        sys.stderr.write(f"{folder.name}: uv failed, so pip takes over:\n{errors}")
    return not errors


def install(folder: Path, lock: Path, *, project: bool) -> str:
    """Install with pip, and return advice if that fails."""
    if importlib.util.find_spec("ensurepip") is None:
        return f"{sys.executable} cannot create environments (no ensurepip): install its venv package"
    if not (folder / "bin" / "pip").exists():
        venv.EnvBuilder(with_pip=True, symlinks=True).create(folder)
    pip = [str(folder / "bin" / "python"), "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
    errors = install_wheels([*pip, "--only-binary=:all:"], lock)
    if project and not errors:
        errors = run([*pip, "--no-deps", "--no-build-isolation", "--editable", str(CHECKOUT)])
    return errors and f"{folder.name}: {explain(errors)}"


def has_another_python(folder: Path) -> bool:
    """Whether another minor version of Python created the environment."""
    config = folder / "pyvenv.cfg"
    found = re.search(r"^version = (\d+)\.(\d+)", config.read_text(), re.MULTILINE) if config.exists() else None
    return found is not None and tuple(map(int, found.groups())) != sys.version_info[:2]


def install_wheels(pip: list[str], lock: Path) -> str:
    """Install a lock and return pip's errors. A Python that is newer than the lock may take later releases."""
    # A lock is complete. Without --no-deps, an older pip resolves a dependency that has extras to its newest version.
    errors = run([*pip, "--require-hashes", "--no-deps", "--requirement", str(lock)])
    if NO_WHEEL.search(errors) and sys.version_info[:2] > NEWEST_LOCKED_PYTHON:
        print(f"{lock.name} does not cover Python {platform.python_version()}; trying later releases", flush=True)
        pins = re.findall(r"^([\w.-]+)==(.*?) \\$", lock.read_text(), re.MULTILINE)
        return run([*pip, *(f"{name}>={rest}" for name, rest in pins)])
    return errors


def run(command: list[str]) -> str:
    """Run an installer, and return its errors if it fails."""
    done = subprocess.run(command, check=False, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    return (done.stderr or f"exit code {done.returncode}\n") if done.returncode else ""


def explain(errors: str) -> str:
    """Turn pip's errors into advice. pip also reports an unreachable index as a missing wheel, after retries."""
    missing = NO_WHEEL.search(errors)
    if missing is None or "Retrying" in errors or "Could not fetch URL" in errors:
        return f"pip failed; repair this and run the same make again:\n{errors.rstrip()}"
    return (
        f"pip found no wheel of {missing[1]} for Python {platform.python_version()} on this platform; "
        "select another Python, for example with make PYTHON=python3.13"
    )


def fingerprint(lock: Path, *, project: bool) -> str:
    """Fingerprint the inputs, so that a changed timestamp alone causes no reinstall."""
    parts = [lock.read_bytes()]
    if project:
        parts.append((CHECKOUT / "pyproject.toml").read_bytes())
    return hashlib.sha256(b"\0".join(parts)).hexdigest()


if __name__ == "__main__":
    sys.exit(main())
