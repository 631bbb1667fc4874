"""The overview's sample of recent rollbacks.

It reads one page of three lists, so its cost does not grow with the ledger. Given-up and unchecked sagas have their own
lists, because a flood of rejections would push them out of the first.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from amends.cli.operator.connection import Connection
from amends.cli.operator.reruns import Cause
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest

SAMPLE_SIZE = 300


@dataclass(slots=True)
class Group:
    """The compensated sagas of one cause. Each count is that of a list with the filters of its name."""

    count: int = 0
    given_up: int = 0
    unproven_unchecked: int = 0
    may_rerun: bool = False


class Tally(NamedTuple):
    """The sagas that the list with this `filter` has found. If it `is_partial`, older ones may match too."""

    filter: str
    found: int
    is_partial: bool


class Rollbacks(NamedTuple):
    """`groups` has the causes of given-up sagas first, and then the most common ones."""

    given_up: Tally
    unchecked: Tally
    groups: list[tuple[Cause, Group]]
    is_partial: bool


async def recent_rollbacks(api: Connection, since: Timestamp) -> Rollbacks:
    """Go by the time of the last update, because a saga may time out long after its start."""
    requests = (
        ListSagasRequest(states=[Saga.STATE_COMPENSATED], earliest_update_time=since, page_size=SAMPLE_SIZE),
        ListSagasRequest(given_up=True, earliest_update_time=since, page_size=SAMPLE_SIZE),
        ListSagasRequest(unchecked=True, earliest_update_time=since, page_size=SAMPLE_SIZE),
    )
    pages = await asyncio.gather(*(api.call(api.sagas.ListSagas, request) for request in requests))
    compensated, given_up, unchecked = pages

    by_id = {saga.saga_id: saga for page in pages for saga in page.sagas if saga.state == Saga.STATE_COMPENSATED}
    groups = defaultdict[Cause, Group](Group)
    for saga in by_id.values():
        group = groups[Cause.of(saga)]
        group.count += 1
        group.given_up += saga.given_up and not (saga.rerun_state or saga.abort_requested)
        group.unproven_unchecked += saga.unproven and not saga.HasField("check")
        group.may_rerun |= may_rerun_by_filter(saga)

    return Rollbacks(
        given_up=Tally("given_up", len(given_up.sagas), bool(given_up.next_page_token)),
        unchecked=Tally("unchecked", len(unchecked.sagas), bool(unchecked.next_page_token)),
        groups=sorted(groups.items(), key=lambda entry: (not entry[1].given_up, -entry[1].count)),
        is_partial=bool(compensated.next_page_token),
    )


def may_rerun_by_filter(saga: Saga) -> bool:
    is_rejected_rerun = saga.original_saga_id and not saga.given_up
    return not (saga.rerun_impossible or saga.abort_requested or saga.rerun_state or is_rejected_rerun)
