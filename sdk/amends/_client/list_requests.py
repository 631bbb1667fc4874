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
    """See `SagaClient.list`."""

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
