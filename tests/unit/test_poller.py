"""A process with a sync client and its own event loop logs none of grpc.aio's spurious wakeups."""

import asyncio

import pytest

from amends._client.loop_thread import process_loop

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
    process_loop()  # as the first call of a SyncSagaClient does
    asyncio.get_running_loop().default_exception_handler({"message": message, "exception": error})
    assert (message in caplog.text) is is_logged
