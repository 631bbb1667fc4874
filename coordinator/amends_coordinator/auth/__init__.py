"""Identifies callers, and decides what they may do, see and consume. `grpc_api.access` applies it to each RPC.

Teams that share a coordinator must not affect each other, so grants guard all state that they share. While a
participant is live, only a principal that may serve one of its services can replace or deregister it. A definition's
version never changes, and a saga keeps its version. Reflection serves an initiator or a participant only the descriptor
sets that its grants cover.

Caches are shared too. Their keys cover the content, and grants are checked on every use, so an eviction costs only
time. The cache of channels never closes one that has calls in flight.

No team has a reserved share of a node. But one participant may use only half of the running sagas that the others
leave, so two hung ones leave at least a quarter. By default, one principal may use half of a node's watchers.
"""
