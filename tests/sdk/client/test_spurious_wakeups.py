"""A process with a sync client and its own event loop logs none of grpc.aio's spurious wakeups."""

import asyncio

import pytest

from amends import SyncSagaClient

pytestmark = pytest.mark.unit

POLLER = "Exception in callback PollerCompletionQueue._handle_events()"


@pytest.mark.parametrize(
    ("message", "error", "is_logged"),
    [
        (POLLER, BlockingIOError(), False),
        (POLLER, OSError(), True),
        ("Exception in callback f()", BlockingIOError(), True),
    ],
)
async def test_only_spurious_wakeups_are_dropped(caplog, message, error, is_logged):
    SyncSagaClient("localhost:1")
    asyncio.get_running_loop().default_exception_handler({"message": message, "exception": error})
    assert (message in caplog.text) is is_logged
