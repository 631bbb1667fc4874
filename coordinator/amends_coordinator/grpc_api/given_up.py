"""Reads the records that `core.given_up` needs beyond a saga's row."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from amends_coordinator.core import given_up
from amends_coordinator.ports.ledger import UnreadableSagaError

if TYPE_CHECKING:
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.ledger import Ledger


async def is_given_up(ledger: Ledger, saga: Saga) -> bool:
    """Most sagas need no read. The others need one for the failed action, and two for each failed descendant."""
    verdict = given_up.judge(saga)
    failure = saga.failure
    if verdict is not None or failure is None or failure.step is None:
        return bool(verdict)

    with suppress(UnreadableSagaError):  # it must not hide the other sagas of a list
        if stored := await ledger.load_steps(saga.id, [failure.step], limit_bytes=0):
            action = given_up.failed_action(stored.saga)
            if action is None or not action.is_child:
                verdict = given_up.judge(stored.saga)
            elif child := await ledger.load_steps(action.child_id, ()):
                verdict = await is_given_up(ledger, child.saga)
    return given_up.judge_without_records(failure) if verdict is None else verdict
