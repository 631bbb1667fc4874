"""A stand-in for the payment provider. `python -m billing.fake_provider` serves it."""

import json
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus

import httpx

from billing import settings
from billing.provider import Charge, Transfer
from wallet.fake_provider import Server

DECLINED_CARD = "declined"


@dataclass
class Attempt(Charge):
    """A charge as the provider records it, paid or declined."""

    arrival_s: float

    @property
    def is_paid(self) -> bool:
        return self.card != DECLINED_CARD


class FakeProvider:
    """Stores each answer under its idempotency key. It charges a period again if the request has another key."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.attempts: list[Attempt] = []
        self.transfers: list[Transfer] = []
        self._clock = clock
        self._statuses: dict[str, int] = {}
        self._lock = threading.Lock()

    @property
    def paid(self) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.is_paid]

    @property
    def balance_cents(self) -> int:
        return sum(charge.cents for charge in self.paid) - sum(transfer.cents for transfer in self.transfers)

    def answer(self, request: httpx.Request) -> httpx.Response:
        with self._lock:
            match request.method, request.url.path.split("/")[1:]:
                case "POST", ["charges"]:
                    return self._once(self._charge, request)
                case "POST", ["transfers"]:
                    return self._once(self._transfer, request)
                case "GET", ["receipts", key] if self._statuses.get(key) == HTTPStatus.CREATED:
                    return httpx.Response(200, json={"id": key})
                case "GET", ["receipts", _]:
                    return httpx.Response(404, json={"error": "no_receipt"})
                case _:
                    return httpx.Response(404, json={"error": "unknown_path"})

    def _once(self, execute: Callable[[bytes], int], request: httpx.Request) -> httpx.Response:
        key = request.headers["Idempotency-Key"]
        if key not in self._statuses:
            self._statuses[key] = execute(request.content)
        return httpx.Response(self._statuses[key], json={"id": key})

    def _charge(self, body: bytes) -> int:
        attempt = Attempt(**json.loads(body), arrival_s=self._clock())
        self.attempts.append(attempt)
        return 201 if attempt.is_paid else 402

    def _transfer(self, body: bytes) -> int:
        self.transfers.append(Transfer(**json.loads(body)))
        return 201


if __name__ == "__main__":
    port = httpx.URL(settings.PROVIDER_URL).port or 80
    with Server(FakeProvider().answer, port) as server, suppress(KeyboardInterrupt):
        sys.stderr.write(f"listening on {server.url}\n")
        signal.pause()
