"""The oracle of the sagas with locks (S14).

It knows what the clients asked for, which calls were sent and which effects they had. Of the ledger it reads only the
sagas' states, and never the queues.
"""

import math
from dataclasses import dataclass
from itertools import groupby

from amends_coordinator.core.model.states import SagaState

MAX_CLOCK_ERROR_US = 600_000_000
"""More than all the steps of the database's clock in one run."""


@dataclass
class Turn:
    """One saga with locks. The times are those of the simulation, and infinite until the event happens."""

    accounts: frozenset[str]
    sent_s: float
    acknowledged_s: float = math.inf
    ended_s: float = math.inf
    has_begun: bool = False


class Turns:
    def __init__(self, world):
        self._world = world
        self._turns = {}
        self._effects = []

    def note_start(self, saga_id, accounts):
        self._turns[saga_id] = Turn(frozenset(accounts), sent_s=self._world.time())

    def note_acknowledgement(self, saga_id):
        self._turns[saga_id].acknowledged_s = self._world.time()

    def note_write(self, saga):
        turn = self._turns.get(saga.id)
        if turn is not None and saga.state.ended:
            turn.ended_s = min(turn.ended_s, self._world.time())

    def note_effect(self, saga_id):
        if saga_id in self._turns:
            self._effects.append(saga_id)

    def check_call(self, node, saga):
        """Each rival has ended or has not begun, and none that was acknowledged before this start still waits."""
        world = self._world
        turn = self._turns.get(saga.id)
        if turn is None:
            return
        turn.has_begun = True
        for rival_id, rival in self._rivals(saga.id).items():
            record = world.store.records.get(rival_id)
            if record is None or record.stored.saga.state.ended:
                continue
            world.require(not rival.has_begun, f"S14: {saga.id} overlaps {rival_id}")
            is_passed = rival.acknowledged_s < turn.sent_s and record.stored.saga.state is SagaState.RUNNING
            world.require(not is_passed, f"S14: {saga.id} has passed {rival_id}")
        time_left_us = saga.deadline_time - world.instant(world.clock_offset_s)
        has_timeout = time_left_us < saga.plan.timeout_us + MAX_CLOCK_ERROR_US
        is_running = saga.state is SagaState.RUNNING
        world.require(has_timeout or not is_running, f"L1: {node.id} runs {saga.id}, and its timeout has not begun")

    def check_lock_timeout(self, saga):
        """Only a rival that was unfinished during the wait can end it, and the saga then has made no call."""
        world = self._world
        turn = self._turns[saga.id]
        blocker_id = dict(saga.failure.metadata)["saga_id"]
        blocker = self._rivals(saga.id).get(blocker_id)
        was_ahead = blocker is not None and blocker.sent_s < turn.acknowledged_s and turn.sent_s < blocker.ended_s
        world.require(was_ahead, f"S12: {saga.id} timed out behind {blocker_id}, which was not ahead of it")
        world.require(not turn.has_begun, f"S14: {saga.id} made a call without its locks")
        world.require(saga.plan.lock_timeout_us < saga.plan.timeout_us, f"S12: the wait of {saga.id} ended early")

    def check_effects(self):
        """On each account, the effects of a saga and of its rollback follow each other without a gap."""
        accounts = {account for turn in self._turns.values() for account in turn.accounts}
        for account in sorted(accounts):
            effects = (saga_id for saga_id in self._effects if account in self._turns[saga_id].accounts)
            saga_ids = [saga_id for saga_id, _ in groupby(effects)]
            self._world.require(len(saga_ids) == len(set(saga_ids)), f"S14: the effects on {account} are {saga_ids}")

    def _rivals(self, saga_id):
        """Return the other sagas that share a lock with this one."""
        accounts = self._turns[saga_id].accounts
        return {
            rival_id: rival
            for rival_id, rival in self._turns.items()
            if rival_id != saga_id and rival.accounts & accounts
        }
