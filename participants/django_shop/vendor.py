"""A stand-in for a payment provider's client library. It has its own exceptions, and never retries."""

import httpx


class PaymentError(Exception):
    """A request has failed, but may have taken effect."""


class CardDeclined(PaymentError):
    """No request with this idempotency key has charged the card, or ever will."""


class Unreachable(PaymentError):
    """The request was not sent."""


class Client:
    def __init__(self, url: str, *, timeout_s: float) -> None:
        self.http = httpx.Client(base_url=url, timeout=timeout_s, trust_env=False)

    def charge(self, card: str, cents: int, *, reference: str, idempotency_key: str) -> None:
        """Charge a card. A repeated key gets the first answer."""
        self._post("/charges", {"key": idempotency_key, "reference": reference, "card": card, "cents": cents})

    def reverse(self, idempotency_key: str) -> None:
        """Refund the charge with this key, or decline it if it arrives later. This is safe to repeat."""
        self._post("/reversals", {"key": idempotency_key})

    def _post(self, path: str, body: dict[str, object]) -> None:
        try:
            response = self.http.post(path, json=body)
            if response.status_code == 402:
                raise CardDeclined("the card was declined")
            response.raise_for_status()
        except httpx.ConnectError as error:
            raise Unreachable(str(error)) from error
        except httpx.HTTPError as error:
            raise PaymentError(str(error)) from error
