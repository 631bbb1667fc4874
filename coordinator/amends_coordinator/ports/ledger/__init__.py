"""The ledger port: durable storage for sagas, definitions, participants and nodes."""

from amends_coordinator.ports.ledger.protocol import Ledger
from amends_coordinator.ports.ledger.records import (
    ROOMY,
    AbortAnswer,
    AuditEntry,
    AuditPage,
    DefinitionPage,
    FoundLetter,
    InputHash,
    InstanceRow,
    LedgerError,
    LedgerLockedError,
    LedgerSchemaError,
    LedgerUnavailableError,
    LetterFilter,
    LetterGroup,
    LetterPage,
    LettersOpened,
    Measures,
    NewSaga,
    NodeFencedError,
    NodeRow,
    Page,
    ParticipantRow,
    Room,
    Started,
    StoredSaga,
    SupersededError,
    UnknownPlanError,
    UnreadableDefinitionError,
    UnreadableSagaError,
    Write,
    WriteRefusedError,
)

__all__ = [
    "ROOMY", "AbortAnswer", "AuditEntry", "AuditPage", "DefinitionPage", "FoundLetter", "InputHash", "InstanceRow",
    "Ledger", "LedgerError", "LedgerLockedError", "LedgerSchemaError", "LedgerUnavailableError", "LetterFilter",
    "LetterGroup", "LetterPage", "LettersOpened", "Measures", "NewSaga", "NodeFencedError", "NodeRow", "Page",
    "ParticipantRow", "Room", "Started", "StoredSaga", "SupersededError", "UnknownPlanError",
    "UnreadableDefinitionError", "UnreadableSagaError", "Write", "WriteRefusedError",
]  # fmt: skip
