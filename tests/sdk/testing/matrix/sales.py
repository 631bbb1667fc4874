"""The fault matrix of a ticket sale."""

from datetime import timedelta

from amends import Saga
from amends.testing import FaultMatrix
from tests.support.faults.box_office import Order, Ticket, book, look, office

TIMEOUT = timedelta(seconds=70)


sale = Saga("sale", input=Order, timeout=TIMEOUT)
sale.step("seat", book(Ticket(sale.input.seat)))
sale.step("wrap", book(Ticket("wrap")), when=sale.input.wants_wrapping)
sale.pivot("pay", book(Ticket(sale.input.card)))

# The optional steps have more combinations of rejections than a matrix tries in its search for a path to "wrap".
with_extras = Saga("sale", input=Order, timeout=TIMEOUT)
for extra in ("map", "menu", "parking", "hotel", "taxi"):
    with_extras.read_only(extra, look(Ticket()), best_effort=True)
with_extras.step("wrap", book(Ticket("wrap")), when=with_extras.input.wants_wrapping)
with_extras.pivot("pay", book(Ticket("card")))


def sales(*scenarios, **options):
    return FaultMatrix(sale, input=Order(), world=office(**options), scenarios=scenarios)


def named(name):
    """Return a small matrix whose saga has this name."""
    saga = Saga(name, input=Order, timeout=TIMEOUT)
    saga.pivot("pay", book(Ticket(saga.input.card)))
    return FaultMatrix(saga, input=Order(), world=office("card"))
