"""A seeded simulation of several real engines on one ledger, on virtual time (`make simulate`).

Clients run 20 declared and client-driven sagas, and send each request to a random node. Eight faults strike within 30
s: crashes, pauses, drains, partitions from the database, database outages, and steps of a node's or the database's
clock. Ledger replies get lost, and participant calls arrive late, lose their replies or are turned away. A node has
one, three or unlimited slots, and also denies slots at random.

Each call and saga write is checked as it happens. No healthy node may be fenced. Within 120 s of the last fault, every
saga must reach its expected state and match the participant's effects. An attempt needs a slot when it is recorded and
when it is sent. Only a node's fault or a lost reply may leave it unsent. Once all sagas have ended, no node may hold a
waiter, a slot or a place in a quota.

Another 14 sagas lock up to three of five accounts. Most wait for as long as it takes, some for 3 s and some not at all.
`turns.py` checks that they never overlap, and that they keep the order of their acknowledged starts.

Four saga functions go on after a rejected pivot, wait for a signal, and sleep. `worker.py` has their runs, which also
die, fail and outlive their successors' launches. Every run must see the same outcomes in the same order.
Until its second pivot, a function also listens for a cancellation. That pivot must not begin once one is stored.
Some functions end by rolling back past that pivot, and half of those have locks. Only the effects that a run has
vouched for may stay. Two of the nodes delay the write of a launch's answer, as a node does that knows of no peer.

Each seed then runs one scenario of `shared_limit.py`, in which the nodes compete for a participant's `concurrency`.
In `total_limit.py` they then divide a step's and a service's `total_concurrency`, through pauses and outages.
Some of its handlers outlive their calls, and a slot may be held only by a handler that runs.
In `late_requests.py`, requests arrive after their clients' retries, and a definite refusal must have no effect.
In `signal_keys.py`, functions compete for keys, while senders and an operator race their claims.
In `retries.py`, operators retry and rewind sagas, and aborts and crashes interrupt the undo.
In `schedules.py`, the nodes start a schedule's periods through deployments, reverts and restores.

`--no-fencing` substitutes a test ledger that accepts writes from fenced nodes, and must report violations of S7.
"""
