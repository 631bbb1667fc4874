"""Follows the console's links and submits its forms."""

import html
import re


def link(page, text):
    return html.unescape(re.search(f'href="([^"]+)">{text}<', page.text)[1])


async def submit(browser, form, **changes):
    hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form.text))
    return await browser.post(str(form.url), data=hidden | {"reason": "it is back"} | changes)
