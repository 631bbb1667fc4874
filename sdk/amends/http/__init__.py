"""Call an HTTP API from a step, and report only the outcome that its answer proves. Needs the `http` extra.

response = await amends.http.send(client, "POST", "/bookings", json=body, rejected={422: "SOLD_OUT"})
"""

from __future__ import annotations

from importlib.util import find_spec

if find_spec("httpx") is None:
    raise ModuleNotFoundError('amends.http needs httpx: run `pip install "amends[http]"`', name="httpx")

from amends.http._options import SendOptions
from amends.http._outcomes import HttpOutcomeUnknownError, HttpRejected
from amends.http._send import send

__all__ = ["HttpOutcomeUnknownError", "HttpRejected", "SendOptions", "send"]
