"""A stand-in for a payment provider's HTTP API, which stores its answers by idempotency key."""

import json
import threading
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

DECLINED_CARD = "declined"
LOST_REPLY_CARD = "lost-reply"


@dataclass
class Charge:
    order: str
    cents: int
    refunded: bool = False


class PaymentApi(HTTPServer):
    """Handles one request at a time."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.declined_cards = {DECLINED_CARD}
        self.answers: dict[str, HTTPStatus] = {}
        self.charges: dict[str, Charge] = {}
        self.lost_replies: list[str] = []

    def charge(self, key: str, body: dict[str, Any]) -> HTTPStatus | None:
        """Return the status, or None to drop the connection."""
        if key in self.answers:
            return self.answers[key]
        if body["card"] in self.declined_cards:
            return self.answers.setdefault(key, HTTPStatus.PAYMENT_REQUIRED)

        self.charges[key] = Charge(body["reference"], body["cents"])
        self.answers[key] = HTTPStatus.CREATED
        if body["card"] == LOST_REPLY_CARD:
            self.lost_replies.append(body["reference"])
            return None
        return HTTPStatus.CREATED

    def reverse(self, key: str) -> HTTPStatus:
        """Undo the charge of a key, and refuse a late one."""
        self.answers.setdefault(key, HTTPStatus.PAYMENT_REQUIRED)
        if key in self.charges:
            self.charges[key].refunded = True
        return HTTPStatus.OK

    def paid(self) -> list[int]:
        """Return the amounts of the charges that were not refunded."""
        return [charge.cents for charge in self.charges.values() if not charge.refunded]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        api = self.server
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert isinstance(api, PaymentApi)
        if self.path == "/reversals":
            status: HTTPStatus | None = api.reverse(body["key"])
        else:
            status = api.charge(body["key"], body)
        if status is not None:
            self.send_response_only(status)
            self.send_header("Content-Length", "0")
            self.end_headers()


@contextmanager
def payment_api() -> Generator[PaymentApi]:
    """Serve the API in a thread."""
    with PaymentApi() as api:
        threading.Thread(target=api.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield api
        finally:
            api.shutdown()
