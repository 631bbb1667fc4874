"""Why a due saga may stay in the ledger. Sagas with the same reason form a queue, which a claim can limit or skip."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

ON_HOLD = "on hold"
"""Starts the stored form of a hold's queue. No participant can have such a name."""


class WaitKind(Enum):
    """What limits a queue."""

    QUOTA = "a participant's quota; see `engine.execution.quotas`"
    HOLD = "an operator's hold; see `engine.execution.holds`"
    CRASH = "the probation of sagas whose nodes crashed; see `engine.execution.probation`"


class WaitReason(NamedTuple):
    """Identifies a queue. `name` is what the `waits_for` column holds; for a quota, it is the quota's name."""

    kind: WaitKind
    name: str


SUSPECTED = WaitReason(WaitKind.CRASH, "(crash suspect)")
ISOLATED = WaitReason(WaitKind.CRASH, "(crash suspect, isolated)")
CRASH_LOOP = WaitReason(WaitKind.CRASH, "(crash loop)")
CRASH_QUEUES = {6: CRASH_LOOP, 4: ISOLATED, 3: SUSPECTED}
"""The queue of a released saga by its minimum crash count, highest first."""


def quota_queue(name: str) -> WaitReason:
    """Return the queue of the sagas that need a slot of this quota."""
    return WaitReason(WaitKind.QUOTA, name)


def to_column(reason: WaitReason | None) -> str:
    """Return the value of the `waits_for` column."""
    return "" if reason is None else reason.name


def from_column(name: str) -> WaitReason | None:
    """Return the reason that a `waits_for` column holds."""
    if not name:
        return None
    if any(name == queue.name for queue in CRASH_QUEUES.values()):
        return WaitReason(WaitKind.CRASH, name)
    return WaitReason(WaitKind.HOLD if name.startswith(ON_HOLD) else WaitKind.QUOTA, name)
