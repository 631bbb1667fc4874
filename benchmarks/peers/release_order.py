"""The order as a saga function on another release of amends, which `PYTHONPATH` selects.

An SDK refuses an older coordinator, so this load generator starts that release's own node, worker and participants.
"""

import asyncio
import sys

from amends import __version__
from amends_coordinator.ledger.factory import upgrade
from benchmarks.function_worker import function
from benchmarks.peers import worker
from benchmarks.testbed import running


async def main(url: str) -> None:
    upgrade(url)
    async with running() as testbed:
        node = await testbed.node(LEDGER_URL=url, CALL_STREAMS="True")
        await testbed.add_worker(node)
        await worker.serve_turns(function(node.clients[0]), __version__)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
