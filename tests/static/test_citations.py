"""An installed package has no `docs` folder, so its messages and docstrings cite the manual's pages by their titles."""

import ast
import re

import pytest

from amends._warnings.entries import KINDS
from tests.support.processes import CHECKOUT
from tools.mkdocs_hooks import CITATION, cited_page, cited_url

MARKDOWN_FILE = re.compile(r"[\w/-]+\.md\b")
MARKDOWN_LINK = re.compile(r"\]\([^)]*\)")
SHIPPED_SUFFIXES = {".py", ".proto", ".html", ".js"}
SETTINGS = "coordinator/amends_coordinator/settings.py"
EXPLANATIONS = {kind.explanation for kind in KINDS.values()}


def is_private(path):
    return path.startswith("coordinator/") or re.search(r"/_(?!_)", path) is not None


def visible_texts(path, source):
    """Return the texts of a shipped file that a user can meet outside the manual."""
    if not path.endswith(".py"):
        return [source]

    module = ast.parse(source)
    if is_private(path) and ast.get_docstring(module):
        del module.body[0]  # Only contributors read it, and they have the checkout.
    constants = (node.value for node in ast.walk(module) if isinstance(node, ast.Constant))
    texts = [constant for constant in constants if isinstance(constant, str)]

    # The docstrings of settings and the explanations of warnings appear only in the manual, where their links work.
    if path == SETTINGS:
        return [MARKDOWN_LINK.sub("", text) for text in texts]
    return [text for text in texts if text not in EXPLANATIONS]


def cited_files(path, source):
    return [name for text in visible_texts(path, source) for name in MARKDOWN_FILE.findall(text)]


@pytest.fixture(scope="module")
def sources():
    """The shipped files that may cite the manual, by their paths."""
    files = (file for folder in ("sdk", "coordinator", "proto") for file in (CHECKOUT / folder).rglob("*"))
    shipped = (file for file in files if file.suffix in SHIPPED_SUFFIXES)
    texts = {file.relative_to(CHECKOUT).as_posix(): file.read_text("utf-8") for file in shipped}
    return {path: text for path, text in texts.items() if ".md" in text or "manual" in text}


@pytest.fixture(scope="module")
def citing_texts(sources):
    """The visible texts that mention the manual, each on one line."""
    texts = (" ".join(text.split()) for path, source in sources.items() for text in visible_texts(path, source))
    found = [text for text in texts if "amends manual" in text]
    assert found
    return found


def test_no_message_or_public_docstring_cites_a_markdown_file(sources):
    found = {path: names for path, source in sources.items() if (names := cited_files(path, source))}
    assert found == {}, 'Write "Page title > Section" in the amends manual.'


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("sdk/amends/_private.py", 'raise ValueError(f"{name} is invalid: see docs/limits" ".md")'),
        ("sdk/amends/_private.py", 'class Exported:\n    """See the [limits](../limits.md)."""'),
        ("sdk/amends/http/__init__.py", '"""The guide is http.md."""'),
        ("proto/amends/v1/saga.proto", "// See limits.md."),
        (SETTINGS, 'raise ValueError("see settings.md")'),
    ],
)
def test_cited_markdown_file_is_found(path, source):
    assert cited_files(path, source)


def test_each_mention_of_the_manual_names_a_page(citing_texts):
    vague = [text for text in citing_texts if text.count("amends manual") != len(CITATION.findall(text))]
    assert vague == []


def test_each_cited_page_and_section_exists(citing_texts):
    for text in citing_texts:
        for title, section in CITATION.findall(text):
            headings = re.findall(r"^#+ (.*)", cited_page(title).read_text("utf-8"), re.MULTILINE)
            assert (section or title) in headings


@pytest.mark.parametrize(
    ("cited", "url"),
    [
        ("Call HTTP\nAPIs", "guides/http.html"),
        ("What amends runs on &gt; A read-only <code>/tmp</code>", "reference/compatibility.html#a-read-only-tmp"),
    ],
)
def test_sdk_reference_links_a_citation_to_its_section(cited, url):
    citation = CITATION.search(f'<p class="note">See "{cited}" in the\namends manual.</p>')
    assert cited_url(citation) == url
