"""The call that a barrier guards: what it needs of it, and the rows that it claims for it.

What happens when a call comes to the barrier: its row is claimed, and the rules say how it goes on.

Each function takes a `Connection` in a transaction that has not done anything yet, claims and reads, and leaves the
transaction open: who called decides whether it is committed (see `LEAVES_MARK`).

How a call is answered that the barrier has decided: from the row, or for good."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING

import grpc

from amends.barrier import statements
from amends.barrier.errors import BarrierUseError, Unclear
from amends.barrier.rules import Do, Found, Question, lookup_of, what_to_do
from amends.participant._dispatch import wire
from amends.participant._dispatch.guards import Answer
from amends.participant.context import ActionTarget, Direction, ServedCall, StepContext, current_step, cut_utf8
from amends.participant.errors import NotInStep, Rejected

if TYPE_CHECKING:
    from amends.barrier.rules import Found
    from amends.participant._dispatch.guards import Guard, SyncGuard


@dataclass(frozen=True, slots=True)
class GuardedCall:
    """One call below a barrier."""

    step: StepContext
    served: ServedCall

    @property
    def request_hash(self) -> bytes:
        """What tells the request from another one under its key."""
        return sha256(self.served.method.encode() + b"\0" + self.served.request).digest()

    @property
    def step_time(self) -> datetime:
        """When the action's first attempt was announced; now, where a caller by hand does not say."""
        return (self.step.step_time or datetime.now(UTC)).astimezone(UTC)

    def own_row(self, state: Found) -> dict[str, object]:
        """The row of this call's own key."""
        return {
            **self._row(self.step.key, self.step.direction, state),
            "method": self.served.method,
            "request_hash": self.request_hash,
        }

    def action_mark(self, state: Found) -> dict[str, object]:
        """A row for the action that this compensation or lookup is about, of which nothing is known.

        Raises:
            BarrierUseError: the call does not say which action that is.
        """
        return {**self._row(self.action_key, Direction.ACTION, state), "method": ""}

    @property
    def action_key(self) -> str:
        """The key that the action was called with."""
        if self.step.action_key is None:
            raise BarrierUseError(
                f"this {self.step.direction} carries no amends-action-key, so nobody can tell which action it is "
                "about: its caller must send the metadata of a coordinator"
            )
        return self.step.action_key

    def _row(self, key: str, direction: Direction, state: Found) -> dict[str, object]:
        return {
            "ledger": self.step.ledger,
            "key": key,
            "saga": self.step.saga_id,
            "step": self.step.step,
            "direction": direction.value,
            "state": state.value,
            "step_time": self.step_time,
        }


def guarded_call(guard: Guard | SyncGuard, name: str, *, threaded: bool) -> GuardedCall:
    """The current call, whose end the guard decides from now on.

    Args:
        guard: noted in the call's state.
        name: what the user wrote, such as "barrier.transaction".
        threaded: whether the guard is a `SyncGuard`.

    Raises:
        BarrierUseError: there is none that a guard can decide.
    """
    try:
        step = current_step()
    except NotInStep:
        raise BarrierUseError(
            f"{name} works only inside the handler of a coordinator's call, because what it guards becomes true with "
            "the handler's response: serve the servicer with ParticipantServer and call it through a saga; work of "
            "your own needs no barrier"
        ) from None
    served = step.state.served
    if served is None or step.state.answered:
        raise BarrierUseError(
            f"{name} was opened where nothing waits for its end: inside step_context(), or after the handler had "
            "returned; open it in the handler that a ParticipantServer runs"
        )
    if step.state.guard is not None:
        raise BarrierUseError(
            f"{name} was opened although this call has a barrier already: one call is one transaction; put all of its "
            "work into one block"
        )
    if served.threaded is not threaded:
        raise BarrierUseError(
            f"{name} was given a sessionmaker in an `async def` handler, which would block every other call: give it "
            "an async_sessionmaker, or make the handler a plain `def`"
            if threaded
            else f"{name} was given an async_sessionmaker in a plain `def` handler: give it a sessionmaker, or make "
            "the handler `async def`"
        )
    step.state.guard = guard
    return GuardedCall(step, served)


if TYPE_CHECKING:
    from sqlalchemy import Connection

    from amends.barrier.claims import GuardedCall
    from amends.barrier.statements import Row

SURELY_REMEMBERED = timedelta(minutes=10)
"""Steps younger than this are never purged, so they don't ask for the horizon. A purge keeps an hour at least; what is
between is how far the clocks of a participant's processes may be apart."""

LEAVES_MARK = frozenset({Do.NOTHING, Do.ABSENT})
"""After these the transaction is committed: they promise what only a durable row can keep."""


@dataclass(frozen=True, slots=True)
class Entered:
    """What to do, and the row that says so; None where there was none."""

    do: Do
    row: Row | None


def enter_action(connection: Connection, call: GuardedCall) -> Entered:
    """An action claims its row. `RUN`: it is this transaction's, in state `running`.

    Raises:
        Unclear: another request came with its key, or the step is too old to know.
    """
    return _enter_own(connection, call, Question.ACTION)


def enter_compensation(connection: Connection, call: GuardedCall) -> Entered:
    """A compensation claims its own row, then the action's. `RUN`: its own is this transaction's, in state `running`,
    and the answer's row is the action's. `NOTHING`: its own is `done` with an empty response.

    Raises:
        Unclear: as for an action.
    """
    own = _enter_own(connection, call, Question.UNDO)
    if own.do is not Do.RUN or call.step.action_target is not ActionTarget.SAME:
        return own
    action = statements.claim_or_read(connection, call.action_mark(Found.NULL))
    if action is None:
        check_remembered(connection, call)  # once more: a purge may have taken it since the first claim
    do = what_to_do(Question.UNDONE_ACTION, action.state if action is not None else Found.NEVER)
    if do is Do.NOTHING:
        done = {"state": Found.DONE.value, "response": b""}
        statements.finish(connection, call.step.ledger, call.step.key, was=Found.RUNNING, values=done)
    return Entered(do, action)


def enter_lookup(connection: Connection, call: GuardedCall) -> Entered:
    """A lookup claims the action's row as a mark that it never ran; that of a retriable step only reads it.

    Raises:
        Unclear: the step is too old to know.
    """
    question = lookup_of(call.step.kind)
    if question is Question.RETRIABLE_LOOKUP:
        row = statements.read(connection, call.step.ledger, call.action_key)
    else:
        row = statements.claim_or_read(connection, call.action_mark(Found.NULL))
    if row is None:
        check_remembered(connection, call)
    return Entered(what_to_do(question, row.state if row is not None else Found.NEVER), row)


def check_remembered(connection: Connection, call: GuardedCall) -> None:
    """Make sure that a row which was not there has not been purged. Asked after the claim: a purge moves the horizon
    before it deletes.

    Raises:
        Unclear: it may have been.
    """
    if call.step_time > datetime.now(UTC) - SURELY_REMEMBERED:
        return
    horizon = statements.forgotten_before(connection)
    if horizon is not None and call.step_time < horizon:
        raise Unclear(
            f"step {call.step.step} of saga {call.step.saga_id} is of {call.step_time.isoformat()}: too old to know "
            f"what became of it, since the barrier was purged of everything before {horizon.isoformat()}; a person "
            "must find out (amends deadletter)"
        )


def _enter_own(connection: Connection, call: GuardedCall, question: Question) -> Entered:
    row = statements.claim_or_read(connection, call.own_row(Found.RUNNING))
    if row is None:
        check_remembered(connection, call)
        return Entered(what_to_do(question, Found.NEVER), None)
    if row.request_hash is not None and row.request_hash != call.request_hash:
        raise Unclear(
            f"key {call.step.key} of ledger {call.step.ledger!r} stands for another request ({row.method}), and this "
            "one was not carried out: a key stands for one request; if that ledger was made anew, give sagas new ids"
        )
    return Entered(what_to_do(question, row.state), row)


if TYPE_CHECKING:
    from amends.barrier.claims import Entered, GuardedCall
    from amends.barrier.statements import Row
    from amends.participant._dispatch.guards import Verdict


def verdict_of(entered: Entered, call: GuardedCall) -> Verdict | None:
    """The answer to a call, None where its body runs. `RESUME` is answered as for work inside the database, which never
    leaves such a row: an effect must look at it first.
    """
    match entered.do:
        case Do.RUN:
            return None
        case Do.REPEAT:
            assert entered.row is not None, "only a row says what was answered"
            return Answer(response=entered.row.response or b"", abort_reason=entered.row.abort_reason)
        case Do.NOTHING:
            return Answer(response=b"")
        case Do.REFUSE:
            assert entered.row is not None, "only a row says what was refused"
            return wire.rejected(refusal_of(entered.row), participant=call.served.participant)
        case Do.REFUSE_LATE | Do.ABSENT | Do.ABSENT_SO_FAR:
            return wire.rejected(_ABSENT[entered.do](call), participant=call.served.participant)
        case Do.RESUME if entered.row is not None and _is_looked_up(entered.row, call):
            return _of_an_undone(entered.row, call)
        case Do.RESUME:
            return wire.key_in_use(_begun(call))
        case Do.WAIT:
            return wire.key_in_use(
                f"a copy of this call is running (key {call.step.key} of ledger {call.step.ledger!r}), and this one "
                "was not carried out: ask again when it has ended"
            )


def _is_looked_up(row: Row, call: GuardedCall) -> bool:
    """Whether a lookup found an action whose compensation has begun."""
    return call.step.direction is Direction.LOOKUP and row.state is Found.UNDONE


def _of_an_undone(action: Row, call: GuardedCall) -> Verdict:
    """What had become of it by then, where that was told."""
    if action.response is not None:
        return Answer(response=action.response, abort_reason=action.abort_reason)
    return wire.key_in_use(
        f"the compensation of step {call.step.step} of saga {call.step.saga_id} has begun, and what had become of the "
        "action by then was never told"
    )


def refusal_of(row: Row) -> Rejected:
    """The refusal that was written down, sealed."""
    code = grpc.StatusCode[row.code or grpc.StatusCode.FAILED_PRECONDITION.name]
    return Rejected(row.message or "", reason=row.reason or "REJECTED", code=code, sealed=True)


def kept(refusal: Rejected) -> Rejected:
    """A refusal as it is written down and told: sealed, as long as what is sent, without what databases don't store."""
    return Rejected(
        _storable(refusal.message, wire.TEXT_LIMIT_BYTES),
        reason=_storable(refusal.reason, wire.REASON_LIMIT_BYTES),
        code=refusal.code,
        sealed=True,
    )


def columns_of(refusal: Rejected) -> dict[str, object]:
    """The columns of its row that say what was refused."""
    return {"code": refusal.code.name, "message": refusal.message, "reason": refusal.reason}


def _storable(text: str, limit_bytes: int) -> str:
    return cut_utf8(text.replace("\0", "\N{REPLACEMENT CHARACTER}"), limit_bytes).decode("utf-8")


def _late(call: GuardedCall) -> Rejected:
    return Rejected(
        f"the action of step {call.step.step} came after its compensation or lookup, and was not carried out: it never "
        "will be",
        reason="HANGING_ACTION",
        sealed=True,
    )


def _never(call: GuardedCall) -> Rejected:
    text = f"the action of step {call.step.step} was not carried out, and never will be"
    return Rejected(text, reason="NEVER", code=grpc.StatusCode.NOT_FOUND, sealed=True)


def _not_yet(call: GuardedCall) -> Rejected:
    text = f"the action of step {call.step.step} was not carried out yet"
    return Rejected(text, reason="NOT_YET", code=grpc.StatusCode.NOT_FOUND)


_ABSENT = {Do.REFUSE_LATE: _late, Do.ABSENT: _never, Do.ABSENT_SO_FAR: _not_yet}


def _begun(call: GuardedCall) -> str:
    instead = "barrier.effect" if call.step.direction is not Direction.LOOKUP else "barrier.effect in the lookup"
    return (
        f"an effect outside the database was begun for step {call.step.step} of saga {call.step.saga_id}, and only its "
        f"provider knows what became of it: use {instead}, which can ask"
    )
