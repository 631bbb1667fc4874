"""The barrier and transactional saga starts on the Django ORM. Needs the `django` extra.

    shop = Service(name, barrier=amends.django.Database())
    @shop.transaction                             # a step on the ORM; a gRPC servicer uses `atomic` and `lookup`
    with amends.django.effect() as effect: ...    # a side effect outside the database
    amends.django.start_saga(checkout, cart)      # inside transaction.atomic()

Add `"amends.django"` to `INSTALLED_APPS`, and run `manage.py migrate`.
"""

from __future__ import annotations

from importlib import import_module

try:
    import_module("django.db")
except ImportError as error:
    raise ModuleNotFoundError(
        "amends.django needs Django. Add the extra to your install command: amends[django]", name="django"
    ) from error

from amends._storage.barrier.effect import Effect, EffectState
from amends._storage.barrier.errors import BarrierUseError
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.options import RelayOptions
from amends.django._blocks import Database, alookup, atomic, effect, lookup, purge
from amends.django._relay import Relay
from amends.django._starts import start_saga

__all__ = [
    "BarrierUseError",
    "Database",
    "Effect",
    "EffectState",
    "OutboxUseError",
    "Relay",
    "RelayOptions",
    "alookup",
    "atomic",
    "effect",
    "lookup",
    "purge",
    "start_saga",
]
