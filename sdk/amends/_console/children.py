"""Reads the child sagas that a parent's timeline nests. The cost is bounded however many children there are."""

from __future__ import annotations

from typing import NamedTuple

from amends._operator.connection import Connection
from amends._operator.summary import Summary, has_failed, summarize
from amends._operator.timeline import Timeline, timeline
from amends.errors import CoordinatorError, CoordinatorUnavailableError
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import GetSagaRequest

MAX_CHILDREN = 10
MAX_BYTES = 256 << 10
"""No further child is read once those before it have this size."""


class Child(NamedTuple):
    saga: Saga
    timeline: Timeline


async def nested_children(api: Connection, parent: Saga, summary: Summary, now: int) -> dict[str, Child]:
    """Return the children of the first calls that are shown, by id. Failed calls go first."""
    calls = sorted((each for each in summary.intents if each.child_saga_id), key=has_failed, reverse=True)
    children: dict[str, Child] = {}
    bytes_left = MAX_BYTES
    for call in calls[:MAX_CHILDREN]:
        request = GetSagaRequest(saga_id=call.child_saga_id, allow_outline=True)
        try:
            saga = (await api.call(api.sagas.GetSaga, request)).saga
        except CoordinatorUnavailableError:
            raise
        except CoordinatorError:
            continue  # a child that has not started or is unreadable must not hide its parent
        if saga.parent_saga_id == parent.saga_id:  # an unrelated saga may have the id
            children[saga.saga_id] = Child(saga, timeline(saga, now, summarize(saga)))
        if (bytes_left := bytes_left - saga.ByteSize()) <= 0:
            break
    return children
