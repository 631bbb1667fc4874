"""Renews subscriptions on a shortened calendar, kills the application twice, and audits the provider's records."""

import signal
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor

import httpx
from sqlalchemy.exc import DBAPIError

from billing import settings
from tools.demos.billing import audit
from tools.demos.billing.customers import CUSTOMER_COUNTS, Customer
from tools.demos.billing.deployment import Deployment
from tools.demos.billing.node import MONTH
from tools.demos.errors import DemoFailedError

CUSTOMER_COUNT = sum(CUSTOMER_COUNTS.values())


def start_customers(deployment: Deployment) -> dict[Customer, Future[None]]:
    threads = deployment.enter_context(ThreadPoolExecutor(CUSTOMER_COUNT))
    deployment.callback(deployment.stopping.set)

    customers: dict[Customer, Future[None]] = {}
    for behaviour, count in CUSTOMER_COUNTS.items():
        print(f"  {count} customers {behaviour.__name__.replace('_', ' ')}", flush=True)
        for number in range(count):
            customer = Customer(deployment, f"{behaviour.__name__}-{number}")
            customers[customer] = threads.submit(behaviour, customer)
    return customers


def kill_twice(deployment: Deployment) -> None:
    deployment.supervise_until(lambda: len(deployment.provider.paid) >= CUSTOMER_COUNT // 2, "the first charges")
    for path in ("/charges", "/transfers"):
        deployment.kill_during(path)
        print(f"  the application got SIGKILL before the provider answered POST {path}, and restarted", flush=True)


def run(deployment: Deployment) -> int:
    provider = deployment.provider
    customers = start_customers(deployment)
    problems: list[str] = []
    try:
        kill_twice(deployment)
        for customer, future in customers.items():
            deployment.supervise_until(future.done, f"the customer {customer.id}")
            future.result()
        time.sleep(2 * MONTH.total_seconds())  # A renewal that outlived its cancellation would charge now.
        deployment.supervise_until(lambda: provider.balance_cents <= 0, "the last payout")
    except (DemoFailedError, httpx.HTTPError) as error:
        problems.append(f"{error}\n{deployment.node.log_tail()}")

    declined_count = len(provider.attempts) - len(provider.paid)
    print(f"  {len(provider.paid)} charges, {declined_count} declines and {len(provider.transfers)} payouts")
    return audit.report(provider, {customer.id: customer.expectation for customer in customers}, problems)


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):  # Stop the application as on Ctrl-C.
        signal.signal(number, signal.default_int_handler)
    print(f"Billing on {'PostgreSQL' if settings.POSTGRES_URL else 'SQLite'}, where a month lasts {MONTH.seconds} s")
    try:
        with Deployment() as deployment:
            deployment.start()
            return run(deployment)
    except (DemoFailedError, DBAPIError, KeyboardInterrupt) as error:
        print(f"billing: failed: {str(error) or 'interrupted'}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
