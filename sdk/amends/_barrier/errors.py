"""Release 0.2.0 names this module in its pickles of `BarrierUseError`."""

from amends._storage.barrier.errors import BarrierUseError

__all__ = ["BarrierUseError"]
