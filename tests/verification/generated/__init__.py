"""Generated sagas on the real engine, with virtual time and random faults (`make generated`).

Each seed draws up to three sagas in any style and their faults, and `tests.support.generated.scenario` lists the
choices. Half of the seeds use `Service.transaction`, and send HTTP requests with `ignore_database_writes=`. Every
third seed has services with a low `rate=`, and a low `concurrency=` or `total_concurrency=`. Every fifth has a parent
with children. Every 25th starts
a crowd of sagas, usually during an outage, so that it reaches the participant quotas. Two seeds in seven
add locks to their sagas and children, and a few rivals that compete for those locks.

A simulated operator settles each dead letter according to the participant's data. After retention has purged a saga,
its client starts the same id again. Client-driven requests use the start stream, and unary calls after a fault. A saga
is unfinished if it has work left after 3,000 virtual seconds.

Most restores lose no write, so that every rule of the oracle still applies. Two kinds of seed do lose writes, each one
seed in 40:

* The backup lacks the commands that settled its dead letters. The operator settles them again.
* The backup lacks up to 10 s of writes. Such a seed has only healthy sagas whose calls can be repeated, and it kills
  the clients that drive them. The sagas must commit once the operator has followed docs/guides/backup-and-restore.md.

Saga functions have scenarios and an oracle of their own: see `functions.py`. Long steps have both too: see
`tests.support.generated.long_steps`. So do sagas with a `repair_timeout`: see `tests.support.generated.retries`.

`SyncSagaClient` runs its own event loop in real time, so only the chaos test draws it. Restores, rollouts, low limits,
retention and clock steps run only here, with the in-memory ledger.

For some sagas, two operators keep asking for a rerun, by id or as a filter does, and the client may abort the
original's id at any time (S15).

The output lines `lock waiters` and `functions` count the waiters and functions that met each feature, such as a hold.
A full run, which has at least the first 300 seeds and no `--only` option, fails if a count in those lines or in
`outcomes` is 0. Each seed always gives the same run, so only a change to the code can cause that.

The program shrinks a failing seed. To keep it, paste the scenario of its replay command into `test_regressions.py`.
"""
