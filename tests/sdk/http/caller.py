"""Calls `send` inside a step's context, with either of httpx's clients."""

import asyncio
import ssl
import time
import traceback
from datetime import UTC, datetime, timedelta

import httpx

from amends import NotDone, StepContext
from amends.http import HttpOutcomeUnknownError, send
from amends.participant import step_context

KEY = "00000000-0000-5000-8000-000000000001"
ACTION_KEY = "00000000-0000-5000-8000-000000000002"


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the default certificates would dominate each test
UNKNOWN = HttpOutcomeUnknownError
OK = httpx.Response
SOLD_OUT = {422: "SOLD_OUT"}


def a_step(direction="action", *, timeout_s=30, attempt=1, age=timedelta(), **headers):
    metadata = {
        "idempotency-key": f"s/book/{direction}",
        "amends-key-uuid": KEY,
        "amends-saga-id": "s",
        "amends-ledger": "test",
        "amends-step": "book",
        "amends-kind": "compensatable",
        "amends-direction": direction,
        "amends-attempt": str(attempt),
        "amends-step-time": (datetime.now(UTC) - age).isoformat(),
        **({} if direction == "action" else {"amends-action-key-uuid": ACTION_KEY}),
        **headers,
    }
    end_s = time.monotonic() + timeout_s
    return StepContext.from_metadata(metadata, time_remaining=lambda: max(0, end_s - time.monotonic()))


class Caller:
    """Makes requests in a step, and returns each response or outcome."""

    def __init__(self, is_async, url, library=httpx):
        self.library = library
        self.is_async = is_async
        self.settings = {"base_url": url, "trust_env": False, "verify": TLS}

    def __call__(self, step=None, method="POST", url="/secret-path?token=secret-query", **options):
        return self.several(step, (method, url, options))[0]

    def several(self, step, *requests):
        with step_context(step or a_step()):
            if self.is_async:
                return asyncio.run(self._send_async(requests))
            with self.library.Client(**self.settings) as client:
                return [self._send_sync(client, *request) for request in requests]

    def hook(self, function):
        async def run(argument):
            function(argument)

        return run if self.is_async else function

    def transport(self, **options):
        transport = self.library.AsyncHTTPTransport if self.is_async else self.library.HTTPTransport
        return transport(verify=TLS, **options)

    async def _send_async(self, requests):
        results = []
        async with self.library.AsyncClient(**self.settings) as client:
            for method, url, options in requests:
                try:
                    results.append(await send(client, method, url, **options))
                except (NotDone, UNKNOWN) as outcome:
                    results.append(without_secrets(outcome))
        return results

    @staticmethod
    def _send_sync(client, method, url, options):
        try:
            return send(client, method, url, **options)
        except (NotDone, UNKNOWN) as outcome:
            return without_secrets(outcome)


def without_secrets(outcome):
    assert "secret-" not in "".join(traceback.format_exception(outcome, limit=0))
    return outcome
