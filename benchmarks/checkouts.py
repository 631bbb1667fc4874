"""Finds the code of an earlier release or of another checkout, which a benchmark then runs in place of this one."""

import argparse
from pathlib import Path

from tests.support.release import PREVIOUS_RELEASE, RELEASES, release_tree

PREVIOUS_VERSION = next(version for version, commit in RELEASES.items() if commit == PREVIOUS_RELEASE)


def source_argument(source: str) -> str:
    """Check the value of `--source`, which is the version of a release or the path of a checkout."""
    if source not in RELEASES and not Path(source, "sdk", "amends").is_dir():
        raise argparse.ArgumentTypeError(f"{source} is neither a release, such as {PREVIOUS_VERSION}, nor a checkout")
    return source


def checkout_of(source: str) -> Path:
    """Return the folder of a source. A release is extracted from the git history."""
    return release_tree(RELEASES[source]) if source in RELEASES else Path(source).resolve()
