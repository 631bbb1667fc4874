"""The shop's business rules. These are plain functions, which any other code can call in a transaction too."""

from uuid import UUID

from django.db.models import F

from django_shop.models import Book, Order


class SoldOut(Exception):
    pass


class AlreadyOrdered(Exception):
    pass


def reserve(order_id: UUID, title: str) -> int:
    """Set a copy aside for an order, and return its price in cents."""
    order = Order.objects.get(pk=order_id)
    if order.books.filter(title=title).exists():
        raise AlreadyOrdered(f"the order already has {title}")
    if not Book.objects.filter(title=title, copies__gt=0).update(copies=F("copies") - 1):
        raise SoldOut(f"no copy of {title} is left")

    book = Book.objects.get(title=title)
    order.books.add(book)
    return book.cents


def release(order_id: UUID, title: str) -> None:
    Book.objects.filter(title=title).update(copies=F("copies") + 1)
    Order.objects.get(pk=order_id).books.remove(Book.objects.get(title=title))


def set_status(order_id: UUID, status: str) -> None:
    """A cancelled order stays cancelled, even if a delayed call marks it as paid."""
    Order.objects.filter(pk=order_id).exclude(status="cancelled").update(status=status)
