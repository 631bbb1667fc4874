"""The burst that each system runs: eight threads start orders, while another saga is timed. It imports no system."""

import json
import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median

THREADS = 8
PAUSE_S = 0.13
"""The pause between two unrelated sagas. It does not divide the sweep interval, so they meet each phase of a sweep."""
IDLE_RUNS = 20
LIMIT_S = 240
"""The measurement ends after this time, even if some orders have not reached the vendor."""

_reached: set[int] = set()


def call_vendor(number: int, *, fails: bool) -> None:
    _reached.add(number)
    if fails:
        raise ConnectionError("the vendor is down")


def measure(start_order: Callable[[int], object], run_unrelated: Callable[[], object], orders: int) -> None:
    """Print the figures as JSON. The burst ends when each order has reached the vendor."""
    logging.getLogger().addHandler(logging.NullHandler())

    def unrelated_ms() -> float:
        time.sleep(PAUSE_S)
        began_s = time.monotonic()
        run_unrelated()
        return (time.monotonic() - began_s) * 1e3

    idle_ms = [unrelated_ms() for _ in range(IDLE_RUNS)]

    began_s = time.monotonic()
    with ThreadPoolExecutor(THREADS) as pool:
        starts = pool.map(start_order, range(orders))
        burst_ms = [unrelated_ms()]
        while len(_reached) < orders and time.monotonic() - began_s < LIMIT_S:
            burst_ms.append(unrelated_ms())
        orders_per_s = len(_reached) / (time.monotonic() - began_s)
        list(starts)  # raises the error of a refused start

    print(json.dumps({"idle_ms": median(idle_ms), "burst_ms": median(burst_ms), "orders_per_s": orders_per_s}))
