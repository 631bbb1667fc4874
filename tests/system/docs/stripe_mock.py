"""The part of Stripe's API that the guide on vendors' libraries calls, on loopback."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, unquote

LOST = "lost"
"""The mock does the work, and closes the connection without a reply."""


class StripeMock(HTTPServer):
    """Refuses connections until `server_activate` is called.

    Attributes:
        faults: What happens to each request for a payment: `LOST`, or a status that is returned before any work.
        stale_searches: How many more searches find nothing.
        keys: The idempotency key of each request for a payment.
        payments: The parameters of each successful payment, by its id.
        statuses: The status in each answer about a payment. After the last one, it has succeeded.
        refunds: The id of each refunded payment.
        refund_statuses: The status in each list of refunds. After the last one, the refund has succeeded.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.server_bind()
        self.faults = iter(())
        self.stale_searches = 0
        self.statuses = iter(())
        self.keys = []
        self.payments = {}
        self.refunds = []
        self.refund_statuses = iter(())
        self.answers = {}

    def pay(self, form):
        if form["payment_method"] == "declined":
            return 402, {"error": {"type": "card_error", "message": "Your card was declined."}}
        payment_id = f"pi_{len(self.payments) + 1}"
        self.payments[payment_id] = form
        return 200, {"object": "payment_intent", "id": payment_id}

    def refund(self, form):
        if form["payment_intent"] in self.refunds:
            return 400, {"error": {"type": "invalid_request_error", "code": "charge_already_refunded"}}
        self.refunds.append(form["payment_intent"])
        return 200, {"object": "refund", "id": "re_1", "status": "pending"}

    def search(self, query):
        if self.stale_searches:
            self.stale_searches -= 1
            return []
        return [{"id": name} for name, form in self.payments.items() if f"'{form['metadata[step_key]']}'" in query]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        mock = self.server
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        key = self.headers["Idempotency-Key"]
        work = {"/v1/payment_intents": mock.pay, "/v1/refunds": mock.refund}[self.path]

        fault = None
        if work == mock.pay:
            mock.keys.append(key)
            fault = next(mock.faults, None)
        if isinstance(fault, int):
            self._reply(fault, {"error": {"message": f"status {fault}"}})
            return

        if key not in mock.answers:
            mock.answers[key] = work(form)
        if fault != LOST:
            self._reply(*mock.answers[key])

    def do_GET(self):
        if "/search" in self.path:
            self._reply(200, {"object": "search_result", "data": self.server.search(unquote(self.path))})
        elif self.path.startswith("/v1/refunds?"):
            refund = {"object": "refund", "status": next(self.server.refund_statuses, "succeeded")}
            self._reply(200, {"object": "list", "data": [refund]})
        else:
            self._reply(200, {"object": "payment_intent", "status": next(self.server.statuses, "succeeded")})

    def _reply(self, status, body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        """Log nothing."""
