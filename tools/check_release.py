"""Refuses to release a wheel whose version differs from the tag, or whose page on PyPI would be wrong.

PyPI never accepts a version twice, so no such mistake could be repaired after the upload.
"""

import argparse
import sys
import zipfile
from importlib.metadata import PathDistribution
from pathlib import Path


def problems(wheel: Path, tag: str) -> list[str]:
    """Return each reason not to publish a wheel from this tag."""
    with zipfile.ZipFile(wheel) as archive:
        (folder,) = (path for path in zipfile.Path(archive).iterdir() if path.name.endswith(".dist-info"))
        metadata = PathDistribution(folder).metadata

    found: list[str] = []
    if tag != f"v{metadata['Version']}":
        found.append(f"the tag is {tag}, but __version__ in sdk/amends/__init__.py is {metadata['Version']}")
    if not any(url.startswith("Repository, https://") for url in metadata.get_all("Project-URL") or ()):
        found.append("the README's links would break on PyPI: set Repository in pyproject.toml to an https URL")
    if "not on PyPI" in "".join(metadata.get_all("Description") or ()):
        found.append("the README says that amends is not on PyPI: rewrite its install instructions")
    return found


def main() -> int:
    """Print the problems and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheel", type=Path)
    parser.add_argument("tag", help="for example v1.2.3")
    options = parser.parse_args()

    found = problems(options.wheel, options.tag)
    for problem in found:
        print(f"check_release: {problem}", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
