"""Opens the output of `make docs` from disk in Chromium, with network requests blocked."""

import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.chromium import running_chromium
from tests.support.docs.pages import CHECKOUT, DOCS, blocks

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SITE = CHECKOUT / "build" / "docs"
DIAGRAM_PAGES = sorted(path.relative_to(DOCS) for path in DOCS.rglob("*.md") if blocks(path, "mermaid"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    if not (SITE / "index.html").exists():
        pytest.skip("the manual is not built; run `make docs`")
    async with running_chromium() as launched:
        yield launched


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser):
    """A page that fails its test on a network request, a missing file or a script error."""
    problems = []
    opened = await browser.new_page(offline=True)
    opened.on("requestfailed", lambda request: problems.append(request.url))
    opened.on("pageerror", lambda error: problems.append(str(error)))

    yield opened

    found = list(problems)  # Closing the page cancels the requests that are still open.
    await opened.close()
    assert found == []


async def test_search_leads_to_a_docstring(page):
    await page.goto((SITE / "index.html").as_uri())
    search = page.get_by_role("textbox", name="Search")
    await search.click()
    await expect(page.get_by_text("Type to start searching")).to_be_visible()

    await search.press_sequentially("OverloadedError")
    await page.locator(".md-search-result").get_by_role("heading", name="amends.OverloadedError").first.click()

    await expect(page).to_have_url(re.compile(r"^file:.*/sdk/exceptions\.html#amends\.OverloadedError$"))


@pytest.mark.parametrize("source", DIAGRAM_PAGES, ids=str)
async def test_diagrams_are_drawn(page, source):
    await page.goto((SITE / source.with_suffix(".html")).as_uri())

    # The theme replaces a <pre> with a <div> only after Mermaid has drawn it. The SVG is in a closed shadow root.
    drawn = page.locator("div.mermaid:visible")
    await expect(drawn).to_have_count(len(blocks(DOCS / source, "mermaid")))
