"""A model checker that runs the real core against modelled participants.

`explorer` searches the states of declared sagas. Its participants also refuse actions after part of their work, answer
replays before a compensation, gain a barrier in a rolling deployment, and hold the rows of an earlier saga with the
same id. Every earlier state is also restored as a backup. In each state, an accepted abort must leave the mark that S15
needs, and no decision may drop it.

In some scenarios (`ARGS="--only queues"`), any call may wait for a slot or be turned away, any number of times. In
others (`ARGS="--only locks"`), a saga may start as a waiter, and be blocked or granted its locks at any time.

There are eight more searches:

* `client_driven.py`: The requests and timeouts of client-driven sagas.
* `restored_clients.py`: A restore of each state of a client-driven saga.
* `functions/`: A saga function whose runs may send any request, fail, or go silent, with a bounded number of faults.
  Runs list any of their waits, also after a missed outcome or through another node. Signals arrive early, late or
  twice, with or without event ids. From every state, the saga must be able to end without a further fault or an abort.
  Some runs undo the step that a long step builds on (`ARGS="--only pieces"`). No piece may follow that in a clean saga.
* `long_steps/`: Steps and compensations with a heartbeat (`ARGS="--only heartbeats"`). A handler reports, lives on
  until its next report after its call has ended, or hangs and may wake. After a checkpoint it may refuse or ask to try
  later, and its lookup may accept a part of the work. A clean commit must still have every piece.
* `repairs/`: Declared sagas and saga functions that stop for a `repair_timeout`, and that an operator retries or
  rewinds at any moment (`ARGS="--only repairs"`). Aborts, crashes and timeouts may interrupt the undo.
* `parents.py`: Every kind of call to a child saga, against an abstract child. Starts fail before or after the insert,
  reports arrive early, late or twice, and an unrelated saga takes the id. From every state, the parent must be able to
  end without a further fault.
* `deliveries.py`: A saga's reports to its parent and notices to its dead letter handler, which a crash may cut short.
* `overlaps.py`: Two or three sagas that share locks, with their queues. No state may have an overlap, a saga out of
  order, or a waiter that cannot go on although it is next.
"""
