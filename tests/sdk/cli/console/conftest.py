"""A secured coordinator with a console, and a browser that the tests of a module share."""

import pytest_asyncio

from tests.sdk.cli.console.site import running_site
from tests.support.chromium import running_chromium


@pytest_asyncio.fixture(loop_scope="module")
async def site(tmp_path):
    async with running_site(tmp_path) as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with running_chromium() as launched:
        yield launched


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser, site):
    """A page that fails its test on a script error or a content security policy violation."""
    opened = await browser.new_page(base_url=site.url)
    problems = []
    opened.on("pageerror", lambda error: problems.append(str(error)))
    opened.on("console", lambda message: "Content Security Policy" in message.text and problems.append(message.text))
    yield opened
    await opened.close()
    assert not problems
