"""`make stack-demo`: places four orders in the Django shop, kills it during the last, and audits both sides."""

import json
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

from amends import AmendsError, SyncSagaClient, embedded_address
from amends.v1.saga_pb2 import Intent, Saga
from django_shop.audit import CENTS, audit, read_shop
from django_shop.payment_api import DECLINED_CARD, LOST_REPLY_CARD, PaymentApi, payment_api
from shop.demo.errors import DemoFailedError
from shop.demo.processes import start_child, stop_children

TIMEOUT_S = 60.0
ENDED = {Saga.STATE_COMMITTED, Saga.STATE_COMPENSATED, Saga.STATE_COMPENSATION_FAILED}
EXPECTED = {"success": "COMMITTED", "declined": "COMPENSATED", "lost-reply": "COMPENSATED", "sigkill": "COMMITTED"}


class Application(ExitStack):
    """One run of the shop's process, and a client for its embedded coordinator."""

    def __init__(self, data: Path, api: PaymentApi) -> None:
        super().__init__()
        url = f"http://127.0.0.1:{api.server_port}"
        environment = {name: value for name, value in os.environ.items() if not name.startswith("AMENDS_")}
        environment |= {"DJANGO_SHOP_DATA": str(data), "DJANGO_SHOP_PAYMENT_API": url}
        self.sagas = self.enter_context(SyncSagaClient(embedded_address(f"sqlite:///{data / 'sagas.db'}")))
        self.process = start_child("the shop", ["django_shop"], log=data / "shop.log", environment=environment)
        self.callback(stop_children, [self.process])

    def url(self) -> str:
        """Wait until the shop listens."""
        self.wait_until(lambda: bool(self._urls()), "the shop to start")
        return self._urls()[0]

    def _urls(self) -> list[str]:
        return re.findall(r"^listening on (\S+)\n", self.process.output(), re.MULTILINE)

    def place(
        self, order: str, story: str, *, title: str = "Middlemarch", card: str = "valid", country: str = "Norway"
    ) -> None:
        """Post an order."""
        cart = {"order": order, "title": title, "cents": CENTS, "card": card, "country": country}
        with closing(HTTPConnection(self.url().removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/orders", json.dumps(cart), {"Content-Type": "application/json"})
            if connection.getresponse().status != 202:
                raise DemoFailedError(f"the shop refused order {order}; log tail:\n{self.process.log_tail()}")
        print(f"{order:<11} {story}", flush=True)

    def saga(self, order: str) -> Saga:
        """Return an order's saga, which is empty until the relay has delivered its start."""
        for listed in self.sagas.list(labels={"order": order}):
            return self.sagas.get(listed.saga_id)
        return Saga()

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        """Poll while the shop is alive."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            self.process.check()
            if time.monotonic() > deadline:
                raise DemoFailedError(f"timed out waiting for {what}; log tail:\n{self.process.log_tail()}")
            time.sleep(0.1)

    def wait_for_end(self, *orders: str) -> None:
        """Wait until the orders' sagas have ended."""
        self.wait_until(lambda: all(self.saga(order).state in ENDED for order in orders), "the sagas to end")


def has_reached_sleep(saga: Saga) -> bool:
    return any(intent.step == "cool_off" and intent.state == Intent.STATE_WAITING for intent in saga.intents)


def run_orders(data: Path, api: PaymentApi) -> dict[str, str]:
    """Return the state of every saga in the ledger, by its order."""
    with Application(data, api) as shop:
        shop.place("success", "reserve, charge, sleep, confirm")
        shop.place("declined", "the payment API answers 402", card=DECLINED_CARD)
        story = "the API charges but drops its reply; later the address is refused"
        shop.place("lost-reply", story, card=LOST_REPLY_CARD, country="Atlantis")
        shop.wait_for_end("success", "declined", "lost-reply")
        shop.place("sigkill", "the application gets SIGKILL during the sleep, and restarts")
        shop.wait_until(lambda: has_reached_sleep(shop.saga("sigkill")), "the sleep")
        shop.process.kill()
    if read_shop(data / "shop.db").statuses["sigkill"] != "reserved" or api.lost_replies != ["lost-reply"]:
        raise DemoFailedError("the SIGKILL missed the sleep, or no reply was lost")
    with Application(data, api) as shop:
        shop.url()
        shop.wait_for_end("sigkill")
        sagas = sorted(shop.sagas.list(), key=lambda saga: saga.labels["order"])
    return {saga.labels["order"]: Saga.State.Name(saga.state).removeprefix("STATE_") for saga in sagas}


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):  # Stop the shop as on Ctrl-C.
        signal.signal(number, signal.default_int_handler)
    with TemporaryDirectory(prefix="amends-stack-") as folder, payment_api() as api:
        try:
            states = run_orders(Path(folder), api)
        except (DemoFailedError, AmendsError, OSError, KeyboardInterrupt) as error:
            print(f"stack_demo: failed: {str(error) or 'interrupted'}", file=sys.stderr)
            return 1
        lines, inconsistent = audit(states, read_shop(Path(folder) / "shop.db"), list(api.charges.values()))
    counts = Counter(states.values())
    print("", *lines, sep="\n")
    print(
        f"stack_demo: sagas={len(states)} committed={counts['COMMITTED']} compensated={counts['COMPENSATED']} "
        f"inconsistent={inconsistent}"
    )
    return int(inconsistent > 0 or states != EXPECTED)


if __name__ == "__main__":
    sys.exit(main())
