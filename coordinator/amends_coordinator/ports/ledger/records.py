"""The values and errors of the ledger port."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, TypeAlias

from msgspec import Struct

from amends_coordinator.core.model.ids import DeadLetterId, DefinitionVersion, Instant, NodeId, SagaId, StepName
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.core.model.saga import DeadLetter, Intent, Saga
from amends_coordinator.core.model.states import DeadLetterReason, SagaState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from amends_coordinator.ports.connections import StaticConnection


class LedgerError(Exception):
    """Root of everything that a ledger raises."""


class LedgerUnavailableError(LedgerError):
    """The database can't be reached, or is full, or broken. Nothing is known to be stored; the same call may be
    repeated.
    """


class LedgerLockedError(LedgerError):
    """Another process holds this ledger. Stop it, or give this one another ledger."""


class LedgerSchemaError(LedgerError):
    """The database's schema is not one that this release knows. Run `amends migrate` with the right release."""


class NodeFencedError(LedgerError):
    """This incarnation was shut out. It must drop everything that it holds and start again as a new one."""


class WriteRefusedError(LedgerError):
    """The database refuses this write's data, and always will. Repeating it is useless."""


class UnreadableSagaError(LedgerError):
    """The saga is stored, but this release can't make sense of it. Only a person can; other sagas are not affected."""


class UnreadableDefinitionError(LedgerError):
    """The definition is stored, but this release can't make sense of it. Mend its row; others are not affected."""

    def __init__(self, name: str, version: str, problem: str) -> None:
        self.resource = f"{name} {version}".rstrip()
        super().__init__(
            f"saga definition {self.resource} is stored, but this release can't read it ({problem}): mend its row with "
            "SQL, or run the release that wrote it"
        )


class UnknownPlanError(UnreadableSagaError):
    """A stored saga names a definition that the ledger doesn't have, or whose content gives no plan."""


class SupersededError(LedgerError):
    """Somebody else wrote the saga since the decision was made. Decide the same event again on `current`."""

    def __init__(self, current: StoredSaga) -> None:
        super().__init__(f"saga {current.saga.id} is at version {current.version} now")
        self.current = current


@dataclass(frozen=True, slots=True, kw_only=True)
class InputHash:
    """What is left of the input of a saga that retention has emptied: its hash, and the name of the recipe that made
    it.
    """

    value: bytes
    recipe: str


class StoredSaga(Struct, frozen=True, kw_only=True):
    """A saga as it stands in the ledger. `version` counts its writes, from 1; `owner` drives it (None: nobody).

    `purged` is set where retention has emptied it: only its row is left, and `saga` has neither payloads nor labels nor
    intents. `waits_for` is as in `Write`, where it was loaded.
    """

    saga: Saga
    version: int
    owner: NodeId | None
    purged: InputHash | None = None
    waits_for: str = ""


class NewSaga(Struct, frozen=True, kw_only=True):
    """A saga to insert with the intents of its first decision.

    `start_token` is new for every request: only the request whose token is stored is the starter. `owner` is None where
    this node doesn't drive the saga at once; then its `due_time` says when it is to be claimed.
    `input_hash` is kept when retention empties the saga, with the name of its recipe. `participants` are those that the
    saga's input chose for its steps, to be found by; those that its definition names are not among them.
    `waits_for` is as in `Write`.
    """

    saga: Saga
    start_token: str
    owner: NodeId | None
    input_hash: bytes
    input_hash_recipe: str
    participants: tuple[str, ...] = ()
    waits_for: str = ""


class Started(Struct, frozen=True, kw_only=True):
    """What became of a start. `started`: this request began it; else `stored` is the saga that exists."""

    started: bool
    stored: StoredSaga


class Write(Struct, frozen=True, kw_only=True):
    """One decision about one saga.

    `saga` is the saga after it; `seen_version` the version that it was decided on; `intents` and `dead_letters` are the
    rows that it adds or changes (also part of `saga`); others are left as they are stored. What a saga was started with
    never changes: its plan, input, labels, creation time and trace context. `waits_for` is the participant that its
    next call goes to ("": none, or several, of which one may have room); what people write leaves it empty, so that the
    saga is looked at whatever becomes of that participant.
    """

    saga: Saga
    seen_version: int
    intents: tuple[Intent, ...] = ()
    dead_letters: tuple[DeadLetter, ...] = ()
    waits_for: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Room:
    """How many more sagas may be taken into memory because of what they wait for (`Write.waits_for`): `each` of any one
    participant, and fewer of those in `left`.
    """

    each: int
    left: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True, kw_only=True)
class ParticipantRow:
    """A participant: its services and the serialised `FileDescriptorSet` that describes them. `connection` is the
    serialised `StaticConnection` of a static one; None: it announces itself.
    """

    name: str
    services: tuple[str, ...]
    descriptors: bytes
    created_time: Instant
    updated_time: Instant
    connection: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceRow:
    """One process of a participant, reachable at `address` until `lease_end_time`. `capacity` 0: unknown.

    `connection` says how a static participant is reached, whose only instance this then is. That one isn't in the
    ledger: everything about it stands with the participant.
    """

    participant: str
    instance_id: str
    address: str
    capacity: int
    lease_end_time: Instant
    connection: StaticConnection | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of a list, newest first. `next` is where the following page begins (None: this is the last).

    `steps_done`: the steps whose action succeeded or was settled by a person, of each saga that has some (its intents
    are left out); of a committed one, which has done all, they may be missing.
    """

    sagas: tuple[StoredSaga, ...]
    next: tuple[Instant, SagaId] | None
    steps_done: Mapping[SagaId, frozenset[StepName]]


@dataclass(frozen=True, slots=True, kw_only=True)
class DefinitionPage:
    """One page of definitions, newest first. `next` is where the following page begins (None: this is the last)."""

    definitions: tuple[StoredDefinition, ...]
    next: tuple[Instant, str, DefinitionVersion] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Measures:
    """What stands in the ledger just now, for those who watch over it.

    `unfinished`: how many sagas are in each state that is no end, 0 included. `oldest_due_time`: since when the saga is
    due that has waited longest for a node, `oldest_open_time`: when the oldest open dead letter was opened,
    `oldest_compensating_time`: since when the saga rolls back that has done so longest; None: there is none.
    """

    unfinished: Mapping[SagaState, int]
    open_dead_letter_count: int
    oldest_open_time: Instant | None
    oldest_due_time: Instant | None
    oldest_compensating_time: Instant | None


ROOMY = Room(each=1_000_000_000)
"""Room for any number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEntry:
    """What a person did to a saga.

    `id` is made by the node that was asked, at most 64 characters: a write that is sent again finds its own entry.
    `actor` is who did it, as authenticated; `claimed_actor` who the request said it was, which proves nothing.
    `details` is what was asked for, as JSON.
    """

    id: str
    saga_id: SagaId
    dead_letter_id: DeadLetterId | None
    verb: str
    actor: str
    claimed_actor: str
    reason: str
    details: str
    created_time: Instant


@dataclass(frozen=True, slots=True, kw_only=True)
class AbortAnswer:
    """What became of an abort, read from the saga's row after the write. `accepted`: the saga rolls back, or has done
    so already; else it is past its point of no return, and nothing was changed.
    """

    accepted: bool
    stored: StoredSaga


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundLetter:
    """A dead letter with what an operator sorts by. `method` and `last_code` are those of its call; "" where it is the
    saga as a whole, or no answer came.
    """

    saga_id: SagaId
    definition_name: str
    letter: DeadLetter
    method: str
    last_code: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterGroup:
    """How many dead letters have a method, a reason and a last status code in common, and when the oldest was
    opened.
    """

    method: str
    reason: DeadLetterReason
    last_code: str
    count: int
    oldest_time: Instant


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterFilter:
    """Which dead letters are looked for. Each field left out means all."""

    saga_id: SagaId | None = None
    reasons: frozenset[DeadLetterReason] = frozenset()
    method: str = ""
    closed_too: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterPage:
    """One page of dead letters, oldest first. `next` is where the following page begins (None: this is the last)."""

    letters: tuple[FoundLetter, ...]
    next: tuple[Instant, DeadLetterId] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditPage:
    """One page of audit entries, newest first. `next` is where the following page begins (None: this is the last)."""

    entries: tuple[AuditEntry, ...]
    next: tuple[Instant, str] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRow:
    """One incarnation that ever held the ledger. `heartbeat_time` None: it gave no sign of life yet."""

    node_id: NodeId
    started_time: Instant
    heartbeat_time: Instant | None
    fenced: bool


LettersOpened: TypeAlias = "Callable[[DeadLetterReason, int], None]"
"""Is told that so many dead letters were opened without a decision, as `OperatorStore.put_dead_letter` does it."""
