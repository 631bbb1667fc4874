"""`benchmarks.burst` as DBOS workflows. A failing step is retried with DBOS's default backoff."""

import os
import sys

from dbos import DBOS

from benchmarks.peers import burst


@DBOS.step(retries_allowed=True, max_attempts=20)
def charge(number: int, *, fails: bool) -> None:
    burst.call_vendor(number, fails=fails)


@DBOS.step()
def greet(name: str) -> None:
    pass


@DBOS.workflow()
def checkout(number: int, *, fails: bool) -> None:
    charge(number, fails=fails)


@DBOS.workflow()
def sign_up(name: str) -> None:
    greet(name)


def main(url: str, orders: str, kind: str) -> None:
    DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
    DBOS.launch()
    burst.measure(
        start_order=lambda number: DBOS.start_workflow(checkout, number, fails=kind == "failing"),
        run_unrelated=lambda: sign_up("Ada"),
        orders=int(orders),
    )
    sys.stdout.flush()
    os._exit(0)  # Each failing workflow keeps a thread, for which Python would wait.


if __name__ == "__main__":
    main(*sys.argv[1:])
