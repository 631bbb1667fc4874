"""A program whose other thread is inside SQLAlchemy's listeners while amends runs its first step.

The argument names the kind of step. The program fails if that thread's query does.
"""

import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import httpx

from amends import Committed, Guarantee, Saga, Service, embedded_sync
from amends.http import send

# isort: split
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session, sessionmaker


@dataclass
class Order:
    number: int = 1


def declare(kind, engine):
    if kind == "barrier":
        from amends import barrier

        barrier.TABLES.create_all(engine)
        service = Service("late.Shop", barrier=sessionmaker(engine), guarantee=Guarantee.KEY)

        @service.transaction
        def sell(order: Order, session: Session) -> None:
            session.execute(text("SELECT 1"))

    else:
        service = Service("late.Shop", barrier=False, ignore_database_writes=True)

        @service.step
        def sell(order: Order) -> None:
            with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200))) as api:
                send(api, "POST", "http://127.0.0.1/orders")

    return service, sell


def main(kind, folder):
    engine = create_engine(f"sqlite:///{folder}/shop.db")
    paused_thread = threading.local()
    has_paused = threading.Semaphore(0)
    may_go_on = threading.Event()

    def pause_at(name):
        def pause(*_):
            if getattr(paused_thread, "event", None) == name:
                has_paused.release()
                may_go_on.wait(60)

        return pause

    def query(name):
        paused_thread.event = name
        with Session(create_engine("sqlite://")) as session, session.begin():
            session.execute(text("SELECT 1"))

    events = {"before_cursor_execute": Engine, "after_cursor_execute": Engine, "commit": Engine, "after_begin": Session}
    for name, target in events.items():
        event.listen(target, name, pause_at(name))

    service, sell = declare(kind, engine)
    sale = Saga("sale", input=Order)
    sale.pivot("sell", sell(sale.input))
    with ThreadPoolExecutor(len(events)) as threads:
        queries = [threads.submit(query, name) for name in events]
        for _ in queries:
            assert has_paused.acquire(timeout=60)
        try:
            with embedded_sync(f"sqlite:///{folder}/sagas.db", services=[service]) as client:
                assert isinstance(client.run(sale, Order()), Committed)
        finally:
            may_go_on.set()
    for finished in queries:
        finished.result()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1], temporary)
