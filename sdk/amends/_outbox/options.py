"""Release 0.2.0 names this module in its pickles of `RelayOptions`."""

from amends._storage.outbox.options import RelayOptions

__all__ = ["RelayOptions"]
