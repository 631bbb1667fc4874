"""Runs a node that opens a call stream after one reply. The load is too light to open one by the usual rule."""

import sys

from amends_coordinator.__main__ import start
from amends_coordinator.calls import call_stream

if __name__ == "__main__":
    call_stream.BUSY_REPLIES = 1
    sys.exit(start())
