"""Events that release 0.2.0 pickled name this module, and may still wait in a task queue."""

from amends._storage.outbox.event import Event

__all__ = ["Event"]
