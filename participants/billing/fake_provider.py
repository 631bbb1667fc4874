"""A stand-in for the payment provider. `python -m billing.fake_provider` serves it."""

import json
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import httpx

from billing import settings
from billing.accounts import CardUpdated, Charge
from wallet.fake_provider import Server

DECLINED_CARD = "declined"
KEY_LIFETIME_S = 86_400


@dataclass
class Attempt(Charge):
    """A charge as the provider records it, paid or declined."""

    arrival_s: float

    @property
    def is_paid(self) -> bool:
        return not self.card.startswith(DECLINED_CARD)


@dataclass
class Transfer:
    payout_id: str
    cents: int


class FakeProvider:
    """Stores each answer under its idempotency key, for a day. It charges a period again under any other key."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.attempts: list[Attempt] = []
        self.transfers: list[Transfer] = []
        self.cards: list[CardUpdated] = []
        self._clock = clock
        self._answers: dict[str, tuple[int, float]] = {}
        self._lock = threading.Lock()

    @property
    def paid(self) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.is_paid]

    @property
    def balance_cents(self) -> int:
        return sum(charge.cents for charge in self.paid) - sum(transfer.cents for transfer in self.transfers)

    def answer(self, request: httpx.Request) -> httpx.Response:
        with self._lock:
            if request.method == "GET":
                return self._search(request.url)

            key = request.headers["Idempotency-Key"]
            status, expiry_s = self._answers.get(key, (0, 0))
            if self._clock() >= expiry_s:
                status = self._execute(request)
                self._answers[key] = (status, self._clock() + KEY_LIFETIME_S)
            return httpx.Response(status)

    def _execute(self, request: httpx.Request) -> int:
        if request.url.path == "/transfers":
            self.transfers.append(Transfer(**json.loads(request.content)))
            return 201
        attempt = Attempt(**json.loads(request.content), arrival_s=self._clock())
        self.attempts.append(attempt)
        return 201 if attempt.is_paid else 402

    def _search(self, url: httpx.URL) -> httpx.Response:
        lists: dict[str, Sequence[object]] = {"/charges": self.paid, "/transfers": self.transfers, "/cards": self.cards}
        found = [vars(row) for row in lists[url.path]]
        for name, value in url.params.items():
            found = [row for row in found if str(row[name]) == value]
        return httpx.Response(200, json=found)


if __name__ == "__main__":
    port = httpx.URL(settings.PROVIDER_URL).port or 80
    with Server(FakeProvider().answer, port) as server, suppress(KeyboardInterrupt):
        sys.stderr.write(f"listening on {server.url}\n")
        signal.pause()
