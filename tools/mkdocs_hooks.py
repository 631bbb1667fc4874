"""MkDocs hooks that make the built manual work without the source files and without a network."""

from __future__ import annotations

import re
from typing import Protocol

SOURCE_LINK = re.compile(r"\[`([\w.]+)`\]\(\.\./\.\./(?:sdk|coordinator)/[\w/]+\.py\)")
HIDDEN_BY_MODULES = {"barrier.transaction", "barrier.effect", "barrier.lookup"}
MERMAID = "assets/vendor/mermaid-tiny-11.17.2/mermaid.tiny.js"


class Page(Protocol):
    """The part of a MkDocs page that the hooks use. The type checkers' environment has no MkDocs."""

    url: str


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Load the vendored Mermaid, so that the theme does not download it. It is large, so only diagrams load it."""
    if 'class="mermaid"' not in html:
        return html

    site_root = "../" * page.url.count("/")
    return f'{html}<script src="{site_root}{MERMAID}"></script>'


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point the SDK's index at the rendered docstrings instead of the source files."""
    return SOURCE_LINK.sub(lambda found: f"[`{found[1]}`][amends.{_path(found[1])}]", markdown)


def _path(name: str) -> str:
    return f"{name}.{name.rpartition('.')[2]}" if name in HIDDEN_BY_MODULES else name
