"""A loopback port that refuses connections.

This process holds the port without listening on it, so no other program can answer there. The number differs between
pytest workers, so keep it out of test ids.
"""

import atexit
import socket

_reserved = socket.socket()
_reserved.bind(("127.0.0.1", 0))
atexit.register(_reserved.close)

CLOSED_PORT = _reserved.getsockname()[1]
CLOSED_ADDRESS = f"127.0.0.1:{CLOSED_PORT}"
