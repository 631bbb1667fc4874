"""Builds the request of `list`, `count` and `abort_all` from a client's keyword arguments."""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, TypedDict
from uuid import UUID

from amends._client.arguments import (
    NO_KEY,
    build_request,
    invalid_argument,
    key_text,
    lock_filter,
    parent_id_text,
    saga_states,
)
from amends._client.filters import SAGA_FILTERS, Kind, filter_names
from amends._definition.declared.locks import LockValue
from amends._definition.options import check_duration, check_instant
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest


class SagaFilters(TypedDict, total=False):
    """The keyword arguments that select sagas for `SagaClient.list`, `count` and `abort_all`.

    Attributes:
        states: Any of these states, as enum values or names ("running"). "failed" means any state of a rollback.
        definition: The definition's name.
        definition_version: The definition's version.
        labels: Has all of these labels.
        attention_required: Has an open dead letter.
        unproven: The outcome rests on an assumption that no participant confirmed.
        unchecked: Is unproven or has lost a signal, and no operator has marked it as checked.
        compensations_owed: Has compensations left to run.
        given_up: A timeout or a failing call rolled it back (see `Saga.given_up`), and it has no rerun or abort.
        failure_step: This step rolled it back. A fan-out's name matches its items, and "-" matches no step.
        failure_reason: It rolled back with this reason, such as "TIMED_OUT".
        participant: Has a step that this participant serves.
        since: Started at or after this time.
        until: Started at or before this time.
        updated_since: Last updated at or after this time.
        updated_until: Last updated at or before this time.
        ended_since: Committed or compensated at or after this time.
        ended_until: Committed or compensated at or before this time.
        failed_since: Began to roll back at or after this time, even if the rollback is stuck.
        failed_until: Began to roll back at or before this time.
        stalled_for: Has work left and has made no progress for this long.
        without_waits: Narrows `stalled_for` to the sagas that retry a call, are overdue, or are in a stuck queue.
        failing_method: Is held up by failed calls of this "package.Service/Method".
        parent: Was started by the saga with this id, as a child or to call its `on_dead_letter` step.
        without_parent: Was not started by another saga.
        lock: Has or awaits this lock: `("account", "A7")`. The holder is first. A name alone lists the queue of the
            lock without a value, and then the sagas of all its values, oldest first.
        key: Has passed this key, such as a tracking number, to `receive`.
    """

    states: Iterable[Saga.State.ValueType | str]
    definition: str
    definition_version: str
    labels: Mapping[str, str] | None
    attention_required: bool
    unproven: bool
    unchecked: bool
    compensations_owed: bool
    given_up: bool
    failure_step: str
    failure_reason: str
    participant: str
    failing_method: str
    since: datetime | None
    until: datetime | None
    updated_since: datetime | None
    updated_until: datetime | None
    ended_since: datetime | None
    ended_until: datetime | None
    failed_since: datetime | None
    failed_until: datetime | None
    stalled_for: timedelta | None
    without_waits: bool
    parent: str | UUID | None
    without_parent: bool
    lock: str | tuple[str, LockValue] | None
    key: str | UUID


def list_request(filters: SagaFilters, *, page_size: int = 0) -> ListSagasRequest:
    given: dict[str, Any] = dict(filters)
    if unknown := given.keys() - SagaFilters.__optional_keys__:
        raise TypeError(f"got an unexpected keyword argument {min(unknown)!r}, which is not a saga filter")
    check_duration("stalled_for", given.get("stalled_for"))
    for name in filter_names(Kind.TIME):
        check_instant(name, given.get(name))

    given["states"] = saga_states(given.get("states"))
    given["parent"] = parent_id_text(given.get("parent"))
    given["key"] = key_text(given.get("key", NO_KEY))
    lock = lock_filter(given.pop("lock", None))
    fields = {_field_of(name): value for name, value in given.items()}
    return build_request(ListSagasRequest, page_size=page_size, **fields, **lock)


def narrow_request(filters: SagaFilters) -> ListSagasRequest:
    """Build the filters of a command. An empty filter matches every saga, which a missing value must not cause."""
    request = list_request(filters)
    if not filters:
        raise invalid_argument("filters", "are missing", "Pass at least one, such as definition and labels.")

    set_fields = {field.name for field, _ in request.ListFields()}
    for name in filters:
        if _field_of(name) not in set_fields:
            raise invalid_argument(name, "is empty, so it would match every saga", "Pass a value, or leave it out.")
    return request


def _field_of(name: str) -> str:
    return SAGA_FILTERS[name].field if name in SAGA_FILTERS else name
