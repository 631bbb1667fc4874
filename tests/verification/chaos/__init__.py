"""Three real nodes on a replicated PostgreSQL, under load and process faults (`make chaos`).

Clients start up to 16 generated sagas a second, with a new shape for every 12 sagas. The sagas have shorter waits than
on virtual time, and their only drawn call fault is a reset after the handler. A quarter of the shapes use
`SyncSagaClient`, without cancellations or kills. The clients have default settings, except that an open saga retries
for a minute even if its saga's idle timeout is shorter. One of the three participants is static. For about a quarter
of the shapes, two operators keep asking for a rerun, and the client may abort the original at any time.

One saga in 20 is a fixed parent with a fan-out of three children, a child as their compensation, and a dead letter
handler. These parents take turns: one commits, one aborts its running children, and one undoes committed children and
calls its handler. One saga in 30 loses the reply with the id that its protobuf compensation needs. One in 60 is
rejected, and its rerun commits.

Every tenth saga also starts five transfers with locks: see `transfers.py`. Their audit reads the participant's own
records for overlap and order, and requires the ledger's lock tables to end empty.

Every sixth saga also starts a random saga function, async or blocking, which has its own operator and oracle: see
`tests.support.generated.functions`. Two worker processes share the runs and their steps.

The workers also run four restores at all times, each with a long `def` step: see `restores.py`. Their audit reads the
files that the step wrote, and requires that no attempt overlaps a later one or the rollback.

Two parcels run at all times too: see `webhooks.py`. Their events go to a key before, during and after the step that
returns it. Each acknowledged event must be taken exactly once, or be listed for an operator if no saga claims its key.

Four trips with a `repair_timeout` run at all times as well: see `retries.py`. Operators retry and rewind them at
random, and send each request through two nodes at once. The audit reads the effects that their service has recorded.

A kill sends SIGKILL to the node with the most unfinished sagas, and every other kill waits for one that runs a child. A
pause sends SIGSTOP until another node has fenced the paused one. A failover shuts the primary down at once, and then
promotes the standby.

A failed run keeps a directory in `var/`. It has the logs of the processes, and `findings.txt` with the options and the
audit's findings, or the traceback that ended the run.

The audit prints the first failing sagas, but does not shrink them. It counts:

* `duplicated`: an action took effect twice, or an event counted twice.
* `unfinished`: a saga or its client was still running 150 s after the last start.
* `inconsistent`: any other rule of the oracle failed, the ledger disagrees with a client, or a node failed by itself.
* `untested`: a full run counted 0 of some feature. A run with fewer sagas or faults may miss one by chance.
* `on_killed_nodes`: unfinished children and handlers that a node owned when it was killed.
* `streamed`: calls that reached a participant on a call stream.
* `transfers`: how many found their locks `free`, `waited` for them, or `gave_up` after a timeout or an abort.
* `restores`: how many `committed`, were `stopped` midway by a cancel, or `resumed` from a checkpoint.
* `webhooks`: how many events were `kept` until their saga claimed the key, `stored` at once, or left `unclaimed`.
* `retries`: how often a trip stopped, was rewound or got a new input, and how often a repair timeout `expired`.
* `functions`: how many functions met each feature, children included. `silent_runs` lost a run to a fault.
* `takeover`: the time from a kill until live nodes have claimed every saga that had a call in flight. The median should
  be within two leases.

`test_availability` uses the same load and audit for a rolling restart, and for a failover while commits wait for a
frozen standby. tests/coordinator/ledger/sql/test_replication.py covers switchovers, a promotion beside a running
primary and a missing standby. `test_restore_and_failover.py` covers point-in-time recovery.
"""
