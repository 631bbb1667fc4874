"""Release 0.2.0 names this module in its pickles of effects."""

from amends._storage.barrier.effect import Effect, EffectState

__all__ = ["Effect", "EffectState"]
