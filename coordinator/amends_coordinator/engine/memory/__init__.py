"""Bounds the memory of a node. docs/reference/limits.md has the figures.

A `StartSaga` request with a large input meets these limits, in this order:

1. `grpc_api.message_budget` reads only a few requests of a connection at once. A large one then waits for a
   reservation from a `byte_semaphore`. It is refused while large requests total `AMENDS_MAX_RUNNING_BYTES`.
2. The API checks the input against the payload limit. `size_limits` refuses the start if the saga's requests would
   copy so much of the input that they exceed the limit per saga.
3. `pools` counts the saga against `AMENDS_MAX_RUNNING_BYTES`, and `execution.queues.quotas` against its
   participant's share. Without room, the saga waits in the ledger for the sweeper. Once it is stored, the request
   releases its reservation.
4. Before each call, `size_limits` checks the call's request. If the method's recent responses were large, its slot
   includes a reservation from `responses`, which lasts until its response is stored.
5. After each write, `pools` counts the saga's new size. If the saga has grown and its pool is full, it is evicted and
   queues again. A saga with a long wait is unloaded too. `idle_sagas` briefly keeps one that waits for its client.
6. A client reads the result. `grpc_api.read_queue` makes a large response wait for a reservation, and only then are
   the large payloads of the saga's calls loaded.

Steps 1, 3 and 4 each derive their own limit from `AMENDS_MAX_RUNNING_BYTES`, so that setting is not a node's total.
Caches add to it too. `amends_coordinator.sizes` has their ceilings and the estimate of a saga's size.

Waiting has a cost. A saga that waits in the ledger is written and loaded once more per step, which doubles the CPU time
of a large step.
"""
