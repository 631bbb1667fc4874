"""An application with several releases. The variable RELEASE selects one.

`python -m tests.sdk.embedded.till LEDGER_URL` runs until its input ends, and starts a saga for each currency there.
"""

import os
import sys
from dataclasses import dataclass
from datetime import timedelta

import amends

RELEASE = os.environ.get("RELEASE", "")
till = amends.Service("embedded.Till", guarantee=amends.Guarantee.KEY)


@dataclass
class Payment:
    amount: int = 500
    if RELEASE == "currency":
        currency: str = "EUR"
    elif RELEASE == "removed":
        note: str = ""
        __amends_removed__ = ("currency",)


@dataclass
class Answer:
    text: str = ""


@till.step
async def charge(payment: Payment) -> Answer:
    return Answer(f"{payment.amount} {getattr(payment, 'currency', 'EUR')}")


pay = amends.Saga("pay", input=Payment, output=Answer)
pay.wait_for("approval", Answer, timeout=timedelta(minutes=10))
pay.output(Answer)(text=pay.pivot("charge", charge(pay.input)).response.text)

if __name__ == "__main__":
    with amends.embedded_sync(sys.argv[1], services=[till], settings={"sweep_interval_s": 0.1}) as client:
        for currency in sys.stdin:
            client.start(pay, Payment(currency=currency.strip()), saga_id=currency.strip())
