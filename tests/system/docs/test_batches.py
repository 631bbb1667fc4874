"""Runs the guide to batches."""

from tests.support.docs.pages import DOCS, blocks

GUIDE = DOCS / "guides" / "batches.md"

CANCEL = """
from amends.testing import Rehearsal, run
from bulk_order import carrier, report, submit

async def main():
    async with Rehearsal({{"carrier": [carrier]}}) as rehearsal:
        client = rehearsal.client
        await submit(client, "acme-1", [7])
        await report(client, "acme-1")
        {snippet}
        print((await client.get("acme-1-7")).abort_requested)

run(main)
"""


def test_an_order_is_reported_and_cancelled(terminal):
    terminal.follow(GUIDE)

    (snippet,) = (code for code in blocks(GUIDE, "python") if "abort_all" in code)
    terminal.write("cancel.py", CANCEL.format(snippet=snippet.strip()))
    assert terminal.run("python cancel.py") == "0 lines are active\nacme-1-7 NUMBER_TAKEN\nTrue\n"
