"""Provokes a client library's exception, as a lost request or reply causes it."""

import pytest

from tests.sdk.functions.lossy_server import HALF_A_BODY, OK, close, reset, serving, stall, status
from tests.support.rejections import error_of

PATIENT_S = 30
IMPATIENT_S = 0.1
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
HTTP_LOSSES = {
    "closed": (b"", close),
    "reset": (b"", reset),
    "timeout": (b"", stall),
    "closed in the status line": (b"HTTP/1.1 2", close),
    "closed after 100 Continue": (b"HTTP/1.1 100 Continue\r\n\r\n", close),
    "closed in the headers": (OK + b"Content-Length: 20\r\nDa", close),
    "closed in the body": (HALF_A_BODY, close),
    "reset in the body": (HALF_A_BODY, reset),
    "timeout in the body": (HALF_A_BODY, stall),
    "closed in a chunk": (CHUNKED + b"9\r\n{", close),
    "no last chunk": (CHUNKED + b"2\r\n{}\r\n", close),
    "invalid chunk": (CHUNKED + b"zz\r\n{}\r\n", close),
    "not HTTP": (b"garbage\r\n\r\n", close),
    "endless header": (OK + b"X: " + b"x" * 200_000, close),
    "502": (status(502), close),
    "504": (status(504), close),
}


def error_after(post, reply, ending=close, scheme="http://", **options):
    with serving(reply, ending, **options) as server:
        error = error_of(post, scheme + server.address, IMPATIENT_S if ending is stall else PATIENT_S)
    assert server.charges == 1 or ending is stall  # On a busy machine, the timeout may come first.
    return error


def vendor_module(name):
    return pytest.importorskip(name, reason=f"{name} is not installed; `make vendor-libraries` installs it")
