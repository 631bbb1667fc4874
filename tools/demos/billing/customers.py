"""What the demo's customers do. They react to the provider's records and not to a clock, so any machine will do."""

import time
from http import HTTPStatus

from billing.fake_provider import DECLINED_CARD, Attempt
from tools.demos.billing.audit import Expectation
from tools.demos.billing.deployment import Deployment


class Customer:
    def __init__(self, deployment: Deployment, subscription_id: str) -> None:
        self.id = subscription_id
        self.expectation = Expectation()
        self._deployment = deployment
        self._path = f"/subscriptions/{subscription_id}"

    def pay_monthly(self) -> None:
        self._subscribe("monthly")
        self._cancel_after(months=3)

    def pay_yearly(self) -> None:
        self._subscribe("yearly")
        self._cancel_after(months=24)

    def change_plans(self) -> None:
        self._subscribe("monthly")
        self._wait_for_attempts(2)
        self._deployment.request("PUT", f"{self._path}/plan", {"plan": "yearly"}).raise_for_status()
        self._deployment.wait_until(lambda: self._attempts()[-1].month_count > 1, f"a yearly charge of {self.id}")
        self._cancel_after(months=14)

    def replace_a_declined_card(self) -> None:
        # The retries pass in a moment here, so the provider holds the decline back until the customer has acted.
        self._deployment.stalled.add(self.id)
        self._subscribe("monthly", DECLINED_CARD)
        self._wait_for_attempts(1)
        event = {"subscription_id": self.id, "card": "valid", "version": 1}
        self._deployment.request("POST", "/webhooks/cards", event).raise_for_status()
        self._deployment.stalled.remove(self.id)
        self._cancel_after(months=3)

    def cancel_after_a_decline(self) -> None:
        self._subscribe("monthly", DECLINED_CARD)
        self._wait_for_attempts(1)
        self._cancel_after(months=0)

    def never_pay(self) -> None:
        self._subscribe("monthly", DECLINED_CARD)
        self._wait_for_attempts(4)
        self._deployment.wait_until(self._is_suspended, f"the suspension of {self.id}")

    def _subscribe(self, plan: str, card: str = "valid") -> None:
        response = self._deployment.request("PUT", self._path, {"plan": plan, "card": card})
        if response.status_code != HTTPStatus.CONFLICT:  # A repeat after a kill may find the subscription suspended.
            response.raise_for_status()

    def _cancel_after(self, *, months: int) -> None:
        self.expectation.month_count = months
        self._deployment.wait_until(lambda: self._paid_months() >= months, f"{months} paid months of {self.id}")
        self._deployment.request("DELETE", self._path).raise_for_status()
        self.expectation.cancelled_s = time.monotonic()

    def _wait_for_attempts(self, count: int) -> None:
        self._deployment.wait_until(lambda: len(self._attempts()) >= count, f"{count} charges of {self.id}")

    def _attempts(self) -> list[Attempt]:
        return [attempt for attempt in self._deployment.provider.attempts if attempt.subscription_id == self.id]

    def _paid_months(self) -> int:
        return sum(attempt.month_count for attempt in self._attempts() if attempt.is_paid)

    def _is_suspended(self) -> bool:
        return bool(self._deployment.request("GET", self._path).json()["state"] == "suspended")


CUSTOMER_COUNTS = {
    Customer.pay_yearly: 10,
    Customer.never_pay: 5,
    Customer.cancel_after_a_decline: 5,
    Customer.replace_a_declined_card: 15,
    Customer.change_plans: 15,
    Customer.pay_monthly: 60,
}
