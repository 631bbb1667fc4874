"""The port to durable storage: the intent ledger.

Guarantees of every adapter, held by one conformance suite (tests/conformance):

* **Durable before told** (S11): a method that returns has its effect on disk, or is documented otherwise.
* **Whole or not at all**: the saga row, its intents and its dead letters of one write are applied together.
* **One guard per saga** (rule 3): a write is applied only if the saga's row has the `version` that the decision saw and
  the `owner` that the writer is. A decision that is refused spoils no other.
* **Idempotent re-sends** (rule 4): a write that was applied although its answer was lost is recognised when it is sent
  again and reported as applied.
* **Fencing** (rule 5): no write of a fenced incarnation is applied (S7).
* **Group commit**: writes that wait together share one transaction; none waits for others to come.

No method may be called on the event loop in a way that blocks it. Driver errors never leave an adapter: everything that
can go wrong is one of the exceptions below.

The part of the ledger port that people need: aborts, operators' verbs, dead letters and the audit.

Beside the guarantees of `ports.ledger`:

* **Not the owner's** (rule 3): these writes are made by whoever is asked, at whichever node. They have no condition on
  the owner and leave it and `written_by` alone; they bump `version` and make the saga due at once, so that the node
  that drives it decides its next event on what was written, and one that nobody drives is taken up.
* **Told with its audit**: what a person did and who it was are in one transaction.
* **A locked row holds up nobody else** (B8): a write whose row somebody else keeps locked waits for that row alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from amends_coordinator.core.model.ids import DeadLetterId, DefinitionVersion, Instant, NodeId, SagaId
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.core.model.saga import Failure
from amends_coordinator.core.model.states import DeadLetterReason, SagaState
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.records import (
    ROOMY,
    AbortAnswer,
    AuditEntry,
    AuditPage,
    DefinitionPage,
    FoundLetter,
    InstanceRow,
    LetterFilter,
    LetterGroup,
    LetterPage,
    Measures,
    NewSaga,
    NodeRow,
    Page,
    ParticipantRow,
    Room,
    Started,
    StoredSaga,
    Write,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from amends_coordinator.core.model.plan import Plan


class OperatorStore(Protocol):
    """See the module. Every method may raise `LedgerUnavailableError`."""

    async def append_verb(self, write: Write, audit: AuditEntry) -> int:
        """Apply what a person decided on the version that they saw, and the audit entry with it; answers the saga's new
        version. Sent again with the same audit entry it changes nothing and answers the version that stands.

        Raises:
            SupersededError: somebody else wrote the saga meanwhile; nothing was applied: decide again.
            NodeFencedError, WriteRefusedError.
        """
        ...

    async def request_abort(self, saga_id: SagaId, *, failure: Failure, audit: AuditEntry) -> AbortAnswer | None:
        """Ask a saga to roll back. Decided by the saga's own row, whoever wrote it last: a saga that runs and hasn't
        passed its point of no return is marked, with `failure` as its first cause unless it has one. None: there is no
        such saga. Sent again it answers the same; only the one that marked it leaves an audit entry.

        Raises:
            UnreadableSagaError: the abort is decided, but this release can't read the saga.
            NodeFencedError.
        """
        ...

    async def put_dead_letter(
        self, saga_id: SagaId, *, reason: DeadLetterReason, last_error: str, now: Instant
    ) -> DeadLetterId | None:
        """Open a dead letter of the whole saga without a decision, because none can be made: its rows can't be read, or
        the database refuses what is decided. Nothing else about the saga changes but its version. One that is open for
        this reason already stays the only one; then, and where there is no such saga, the answer is None.

        Raises:
            NodeFencedError.
        """
        ...

    async def load_dead_letter(self, letter_id: DeadLetterId) -> FoundLetter | None:
        """A dead letter by its id, open or closed."""
        ...

    async def list_dead_letters(
        self, wanted: LetterFilter, *, limit: int, after: tuple[Instant, DeadLetterId] | None
    ) -> LetterPage:
        """Dead letters, oldest first. One that can't be read is left out and logged."""
        ...

    async def group_dead_letters(self, wanted: LetterFilter) -> Sequence[LetterGroup]:
        """How many there are of each kind, most first."""
        ...

    async def list_audit_entries(
        self, saga_id: SagaId | None, *, limit: int, before: tuple[Instant, str] | None
    ) -> AuditPage:
        """What people did to one saga, or to all, newest first."""
        ...

    async def list_nodes(self) -> Sequence[NodeRow]:
        """The incarnations that ever held the ledger, newest first."""
        ...


class Ledger(OperatorStore, Protocol):
    """Durable storage of sagas, definitions, participants and nodes. See the module's guarantees, and `ports.repairs`
    for what people do to sagas.

    Every method may raise `LedgerUnavailableError`. Unless said otherwise a method is safe to repeat.
    """

    async def open(self, node: NodeId, *, plans: Callable[[StoredDefinition], Plan]) -> None:
        """Take the ledger for this incarnation: lock it, add the node's row, fence every older incarnation and release
        its sagas (`owner = None`, due now). `plans` turns a stored definition into its plan, and is called once per
        definition and process, in any thread.

        Raises:
            LedgerLockedError: another process holds it.
            LedgerSchemaError: the schema is missing or unknown.
        """
        ...

    async def close(self) -> None:
        """Release this node's sagas (`owner = None`, due now) and give the ledger up. No other method may follow."""
        ...

    async def heartbeat(self, now: Instant) -> None:
        """Write the node's sign of life, in a transaction of its own.

        Raises:
            NodeFencedError: this incarnation was shut out.
        """
        ...

    async def start(self, new: NewSaga) -> Started:
        """Insert a saga with its intents, unless the id exists. Two starts with one id in one batch: one of them
        starts.
        Sent again with the same `start_token` it answers `started = True` again.

        Raises:
            NodeFencedError, WriteRefusedError.
        """
        ...

    async def append(self, write: Write) -> int:
        """Apply one decision, durably, under the guard; answers the saga's new version. The same `Write` may be sent
        again after `LedgerUnavailableError`.

        Raises:
            SupersededError: the saga has another version or owner now; nothing of this write was applied.
            NodeFencedError, WriteRefusedError.
        """
        ...

    async def load(self, saga_id: SagaId) -> StoredSaga | None:
        """The saga with its intents and dead letters, or None.

        Raises:
            UnreadableSagaError: it is stored, but can't be read.
        """
        ...

    async def claim(
        self, *, now: Instant, limit: int, held: frozenset[SagaId], room: Room = ROOMY
    ) -> Sequence[StoredSaga]:
        """Take up to `limit` sagas that are due and whose owner is nobody or this node, leaving out those in `held`. A
        compensated saga is due if steps are left that follow its compensation; otherwise an ended saga never is. Each
        gets this node as its owner (`version` + 1 where that changes). First those that roll back and those that a
        node left behind, then the others; of both the oldest due first. Of those that wait for one participant no more
        than `room` says, unless their timeout is over and rolls them back: the others are passed over and keep nobody
        waiting. A saga that can't be read is left out, logged, and due again a minute later, so that it keeps no others
        waiting; it gets a dead letter.

        Raises:
            NodeFencedError.
        """
        ...

    async def reschedule_future(self, now: Instant) -> None:
        """Make unowned sagas due now if they were last written after `now`, because the clock was set back."""
        ...

    async def purge(self, *, ended_before: Instant, limit: int) -> int:
        """Empty up to `limit` sagas that ended before an instant, the ones first that ended first; answers how many
        were emptied (fewer than `limit`: there are no more just now).

        Input, output, labels, chosen participants and intents are removed, and with them every word of a participant
        that may quote a payload: the failure's message and the last errors of dead letters. What stays is the row (id,
        definition, state, times, the failure's step, reason and code, the input's hash), dead letters and the audit.
        Its `version` grows, its times stay as they are. A saga that has an open dead letter or something left to do is
        left alone, and one that somebody keeps locked is left for later.

        Raises:
            NodeFencedError.
        """
        ...

    async def list_sagas(self, wanted: SagaFilter, *, limit: int, before: tuple[Instant, SagaId] | None) -> Page:
        """Sagas that the filter lets through, newest first, without intents, but with dead letters (so that
        `attention_required` tells the truth). A saga that can't be read is left out and logged. A page may be shorter
        than `limit`, even empty, while `next` says that there are further ones: the work for one is bounded. Sagas that
        are started between two pages change nothing about what is on the following ones.
        """
        ...

    async def write_counts(self, ids: Sequence[SagaId]) -> dict[SagaId, int]:
        """How often each of these sagas was written (`StoredSaga.version`), an unreadable one, too; what isn't there
        is left out. Light: it is asked several times a second while somebody watches.
        """
        ...

    async def count_by_state(self) -> dict[SagaState, int]:
        """How many sagas are in each state."""
        ...

    async def measure(self, now: Instant) -> Measures:
        """What stands just now. Never looks at sagas that have ended, however many there are."""
        ...

    async def put_definition(self, definition: StoredDefinition, *, make_default: bool = False) -> StoredDefinition:
        """Store a definition unless its name and version exist; answers what is stored. A new version counts as created
        later than every other of its name, whatever its clock says: that decides with which one new sagas begin.
        """
        ...

    async def get_definition(self, name: str, version: DefinitionVersion | None) -> StoredDefinition | None:
        """A definition by name and version; without a version the newest created."""
        ...

    async def list_definitions(
        self, *, limit: int, before: tuple[Instant, str, DefinitionVersion] | None
    ) -> DefinitionPage:
        """Definitions of every name, newest first; those of one instant in an order that stays. Contents are big: ask
        for few at a time.
        """
        ...

    async def put_participant(self, participant: ParticipantRow, instance: InstanceRow | None) -> None:
        """Add or replace a participant (its `created_time` stays) and one of its instances; None: a static participant,
        and all instances that it had when it announced itself are removed.
        """
        ...

    async def remove_participant(self, participant: str) -> None:
        """Remove a participant with all its instances; nothing happens if it isn't there."""
        ...

    async def remove_instance(self, participant: str, instance_id: str) -> None:
        """Remove an instance; nothing happens if it isn't there."""
        ...

    async def participants(self) -> tuple[Sequence[ParticipantRow], Sequence[InstanceRow]]:
        """All participants by name, and all instances, those whose lease has ended included."""
        ...
