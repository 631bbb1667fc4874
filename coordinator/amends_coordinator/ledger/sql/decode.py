"""From rows to the core's values. `rows` goes the other way.

Holds rows to the kinds of their columns: SQLite keeps whatever is put into one. What isn't text, a number or bytes
where it has to be must be noticed before anything is made of it. (Times are checked where they are decoded; a flag is
set by anything that isn't 0.)

Values that no release has written: somebody's hand has. What they must not do is hide the rows beside them.

A time that is none can't even be fetched, and takes the whole answer of the database with it. So where a list meets
one, it is asked again, for the rows whose times are sound: that costs the list nothing as long as all of them are.
"""

from __future__ import annotations

import json
import re
from functools import cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeVar, cast

import structlog
from sqlalchemy import Boolean, Integer, LargeBinary, String, and_, func, literal, or_
from sqlalchemy.exc import DataError, DBAPIError, SQLAlchemyError

from amends_coordinator.core.model.ids import DeadLetterId, DefinitionVersion, Instant, NodeId, SagaId, StepName
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.core.model.saga import Attempt, DeadLetter, Failure, Intent, Saga
from amends_coordinator.core.model.states import (
    DeadLetterReason,
    Direction,
    IntentState,
    Outcome,
    Resolution,
    SagaState,
)
from amends_coordinator.ledger.sql.instants import InstantType, text_to_instant
from amends_coordinator.ports.ledger import InputHash, InstanceRow, ParticipantRow, StoredSaga

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from sqlalchemy import Column, ColumnElement, Connection, RowMapping, Table

    from amends_coordinator.core.model.plan import Plan


def stored_saga(
    row: RowMapping,
    *,
    plan: Plan,
    labels: Mapping[str, str],
    intents: Sequence[RowMapping],
    dead_letters: Sequence[RowMapping],
) -> StoredSaga:
    """A saga from its row and the rows that hang on it.

    Raises:
        ValueError, KeyError, TypeError: the rows don't say what this release understands.
    """
    if strange := {intent["step"] for intent in intents} - plan.by_name.keys():
        raise ValueError(f"the definition has no step {', '.join(map(repr, strange))}")
    saga = Saga(
        id=SagaId(row["id"]),
        plan=plan,
        state=SagaState(row["state"]),
        input=row["input"],
        output=row["output"],
        labels=MappingProxyType(dict(labels)),
        failure=_failure(row),
        point_of_no_return_passed=row["point_of_no_return_passed"],
        abort_requested=row["abort_requested"],
        unproven=row["unproven"],
        intents=tuple(map(_intent, intents)),
        dead_letters=tuple(map(dead_letter, dead_letters)),
        compensations_owed=row["compensations_owed"],
        due_time=row["due_time"],
        created_time=row["created_time"],
        updated_time=row["updated_time"],
        progress_time=row["progress_time"],
        ended_time=row["ended_time"],
        deadline_time=row["deadline_time"],
        traceparent=row["traceparent"],
        tracestate=row["tracestate"],
        baggage=row["baggage"],
    )
    owner = row["owner"]
    return StoredSaga(
        saga=saga,
        version=row["version"],
        owner=None if owner is None else NodeId(owner),
        purged=InputHash(value=row["input_hash"], recipe=row["input_hash_recipe"]) if row["purged"] else None,
        waits_for=row["waits_for"],
    )


def _failure(row: RowMapping) -> Failure | None:
    if row["failure_time"] is None:
        return None
    step = row["failure_step"]
    return Failure(
        step=None if step is None else StepName(step),
        reason=row["failure_reason"],
        status_code=row["failure_code"],
        message=row["failure_message"],
        time=row["failure_time"],
    )


def _intent(row: RowMapping) -> Intent:
    return Intent(
        step=StepName(row["step"]),
        direction=Direction(row["direction"]),
        method=row["method"],
        participant=row["participant"],
        state=IntentState(row["state"]),
        attempt=row["attempt"],
        attempts=attempts_from_json(row["attempts"]),
        attempts_left_out=MappingProxyType(json.loads(row["attempts_left_out"])),
        next_attempt_time=row["next_attempt_time"],
        unsettled=row["unsettled"],
        refusals=row["refusals"],
        spent_us=row["spent_us"],
        unsent_us=row["unsent_us"],
        request=row["request"],
        response=row["response"],
        last_error=row["last_error"],
        last_code=row["last_code"],
        key_forced=row["key_forced"],
        resolution=None if row["resolution"] is None else Resolution(row["resolution"]),
        resolved_by=row["resolved_by"] or "",
        created_time=row["created_time"],
        updated_time=row["updated_time"],
    )


def attempts_from_json(text: str) -> tuple[Attempt, ...]:
    """The reverse of `rows.attempts_to_json`."""
    return tuple(map(_attempt, json.loads(text)))


def _attempt(found: dict[str, Any]) -> Attempt:  # Any: what JSON holds
    end, outcome = found.get("end"), found.get("outcome")
    return Attempt(
        number=found["number"],
        node=NodeId(found["node"]),
        start_time=text_to_instant(found["start"]),
        end_time=None if end is None else text_to_instant(end),
        status_code=found.get("code", ""),
        outcome=None if outcome is None else Outcome(outcome),
    )


def dead_letter(row: RowMapping) -> DeadLetter:
    """A dead letter from its row."""
    step, direction = row["step"], row["direction"]
    return DeadLetter(
        id=DeadLetterId(row["id"]),
        step=None if step is None else StepName(step),
        direction=None if direction is None else Direction(direction),
        reason=DeadLetterReason(row["reason"]),
        last_error=row["last_error"],
        opened_time=row["opened_time"],
        closed_time=row["closed_time"],
    )


def definition(row: RowMapping) -> StoredDefinition:
    """A definition from its row."""
    return StoredDefinition(
        name=row["name"],
        version=DefinitionVersion(row["version"]),
        content=row["content"],
        created_time=row["created_time"],
    )


def participant(row: RowMapping) -> ParticipantRow:
    """A participant from its row.

    Raises:
        ValueError: its services are no list of names.
    """
    services: object = json.loads(row["services"])
    if not isinstance(services, list) or not all(isinstance(name, str) for name in cast("list[object]", services)):
        raise ValueError("its services are no list of names")
    return ParticipantRow(
        name=row["name"],
        services=tuple(cast("list[str]", services)),
        descriptors=row["descriptors"],
        created_time=row["created_time"],
        updated_time=row["updated_time"],
        connection=row["connection"],
    )


def instance(row: RowMapping) -> InstanceRow:
    """A participant's instance from its row."""
    return InstanceRow(
        participant=row["participant"],
        instance_id=row["instance_id"],
        address=row["address"],
        capacity=row["capacity"],
        lease_end_time=row["lease_end_time"],
    )


_BROKEN = re.compile("[\ud800-\udfff]")
"""What bytes that are no UTF-8 are read as."""


def require_kinds(table: Table, rows: Iterable[RowMapping]) -> None:
    """Return if the texts, numbers and bytes of these rows are such.

    Raises:
        TypeError: with the column, and what is in it instead.
    """
    kinds = _kinds(table)
    for row in rows:
        for name, kind in kinds.items():
            value = row[name]
            if value is None:
                continue
            if type(value) is not kind:
                raise TypeError(f"{table.name}.{name} is {type(value).__name__}, not {kind.__name__}")
            if isinstance(value, str) and not value.isascii() and _BROKEN.search(value):
                raise TypeError(f"{table.name}.{name} is no UTF-8")


@cache
def _kinds(table: Table) -> Mapping[str, type[object]]:
    kinds: dict[str, type[object]] = {}
    for column in table.columns:
        if isinstance(column.type, LargeBinary):
            kinds[column.name] = bytes
        elif isinstance(column.type, String):
            kinds[column.name] = str
        elif isinstance(column.type, Integer) and not isinstance(column.type, Boolean):
            kinds[column.name] = int
    return kinds


T = TypeVar("T")

FIRST_INSTANT = Instant(-62_135_596_800_000_000)
LAST_INSTANT = Instant(253_402_300_799_999_999)
"""What databases know of time: the years 1 to 9999."""

ANYHOW = ""
"""Stands for the kind of database where nothing is asked about times."""

_log: Any = structlog.get_logger("amends_coordinator.ledger.sql.decode")


def problem_of(error: Exception) -> str | None:
    """What is wrong with a value that could not be fetched; None: the error is no value's, but the database's."""
    if isinstance(error, DBAPIError):
        return str(error.orig) if isinstance(error, DataError) else None
    return None if isinstance(error, SQLAlchemyError) else repr(error)


def among_sound(connection: Connection, what: str, ask: Callable[[str], T]) -> T:
    """The answer to a question about many rows, without those whose times are damaged.

    Args:
        connection: where it is asked.
        what: the rows, for the log.
        ask: asks; it is given the kind of database if it is to leave out what `is_sound` isn't true for.
    """
    try:
        return ask(ANYHOW)
    except Exception as error:
        problem = problem_of(error)
        if problem is None:
            raise
    _log.error("rows with a damaged time are left out of a list: mend them with SQL", rows=what, error=problem)
    return ask(connection.dialect.name)


def is_sound(column: Column[Any] | ColumnElement[Any], database: str) -> ColumnElement[bool]:
    """Whether a time, if there is one, can be fetched. (Any: a column's type says nothing here.)"""
    if database == "sqlite":
        second = func.substr(column, 1, 19)
        as_read = func.strftime("%Y-%m-%d %H:%M:%S", second, "+0 days")  # counted anew, so the 30th of February is none
        is_second = and_(as_read == second, second >= literal("0001"))
        return or_(column.is_(None), and_(is_second, func.substr(column, 20).op("GLOB")("." + 6 * "[0-9]")))
    first, last = literal(FIRST_INSTANT, InstantType()), literal(LAST_INSTANT, InstantType())
    return or_(column.is_(None), and_(column >= first, column <= last))
