"""MkDocs hook that points the SDK's index at the descriptions below it, because the site has no source files."""

from __future__ import annotations

import re

SOURCE_LINK = re.compile(r"^\| \[`([\w.]+)`\]\(\.\./\.\./(?:sdk|coordinator)/[\w/]+\.py\)", re.MULTILINE)
HIDDEN_BY_MODULES = {"barrier.transaction", "barrier.effect", "barrier.lookup"}


def on_page_markdown(markdown: str, **_: object) -> str:
    return SOURCE_LINK.sub(lambda found: f"| [`{found[1]}`][amends.{_path(found[1])}]", markdown)


def _path(name: str) -> str:
    return f"{name}.{name.rpartition('.')[2]}" if name in HIDDEN_BY_MODULES else name
