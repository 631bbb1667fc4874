"""Call an HTTP API from a step, and report only the outcome that its answer proves. Needs the `http` extra.

`send` is the only function. The guide is docs/guides/http.md.
"""

from __future__ import annotations

from importlib.util import find_spec

if find_spec("httpx") is None:
    raise ModuleNotFoundError("amends.http needs httpx: install amends with its `http` extra", name="httpx")

from amends.http._options import SendOptions
from amends.http._outcomes import HttpOutcomeUnknownError, HttpRejected
from amends.http._send import send

__all__ = ["HttpOutcomeUnknownError", "HttpRejected", "SendOptions", "send"]
