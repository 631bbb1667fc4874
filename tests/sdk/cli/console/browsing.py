"""What an operator does on every page."""

from playwright.async_api import expect

from tests.sdk.cli.console.site import MARKUP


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
