"""A hatch metadata hook that makes the README's links and pictures absolute, because PyPI has no files beside it.

They point at the release's tag on GitHub, below `Repository` in `[project.urls]`. Without that URL, nothing changes.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

CODE_OR_LINK = re.compile(
    r"""
    (?P<fence>`+|~{3,}) .*? (?P=fence)             # Code matches first, so that `handlers[name](request)` is no link.
    | (?<=\]\() (?![a-z]+:|//) (?P<target>[^\s)]+)  # The target of an inline link or picture, unless it is absolute.
    """,
    re.DOTALL | re.VERBOSE,
)
PICTURE_SUFFIXES = (".gif", ".jpg", ".png", ".svg")


class ReadmeHook(MetadataHookInterface):
    """Sets the package's long description."""

    def update(self, metadata: dict[str, Any]) -> None:
        text = Path(self.root, "README.md").read_text("utf-8")
        if repository := metadata.get("urls", {}).get("Repository"):
            text = with_absolute_links(text, repository, tag=f"v{metadata['version']}")
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


def with_absolute_links(markdown: str, repository: str, *, tag: str) -> str:
    """Replace each relative target with the URL of that file, folder or picture at a tag."""
    repository = repository.removesuffix("/").removesuffix(".git")

    def replace(found: re.Match[str]) -> str:
        if found["fence"]:
            return found[0]

        path, separator, anchor = found["target"].partition("#")
        view = "raw" if path.endswith(PICTURE_SUFFIXES) else "blob"  # GitHub redirects a folder from blob to tree.
        return f"{repository}/{view}/{tag}/{path or 'README.md'}{separator}{anchor}"

    return CODE_OR_LINK.sub(replace, markdown)
