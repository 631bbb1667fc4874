"""Release 0.2.0 names this module in its pickles of outbox errors."""

from amends._storage.outbox.errors import OutboxUseError, PublishError, PublisherUnavailableError

__all__ = ["OutboxUseError", "PublishError", "PublisherUnavailableError"]
