"""What an operator does on every page."""

import os
import re
from pathlib import Path

from playwright.async_api import expect

from tests.sdk.cli.console.site import MARKUP

PHONE = {"width": 390, "height": 664}
DESK = {"width": 1200, "height": 664}
CUT_OFF = """() => [...document.querySelectorAll("body *")]
    .filter((element) => element.checkVisibility() && !element.closest("svg *, summary *"))
    .filter((element) => element.getBoundingClientRect().right > innerWidth
        || element.matches(".card, .notice, nav, td, pre") && element.scrollWidth > element.clientWidth + 1)
    .map((element) => element.outerHTML.slice(0, 120))"""
"""Lists what is beyond the right edge, or scrolls sideways. A summary ends in an ellipsis, and opens to its text."""


async def sign_in(page, site, role, path="/"):
    await page.goto(path)
    await page.get_by_label("Token").fill(site.tokens[role])
    await page.get_by_role("button", name="Sign in").click()
    await page.wait_for_url(path)


async def follow(page, name):
    await page.get_by_role("link", name=name, exact=True).click()


async def confirm(page, button):
    await page.get_by_label("Reason").fill(MARKUP)
    await page.get_by_role("button", name=button).click()


async def shows_markup_as_text(page):
    await expect(page.locator("main")).to_contain_text(MARKUP)
    assert await page.locator(".planted").count() == 0


async def fits(page, name):
    assert await page.evaluate(CUT_OFF) == [], name
    if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
        for size in (DESK, PHONE):
            await page.set_viewport_size(size)
            file_name = re.sub(r"\W+", "-", f"{size['width']} {name}").rstrip("-")
            await page.screenshot(path=Path(folder, f"{file_name}.png"), full_page=True)
