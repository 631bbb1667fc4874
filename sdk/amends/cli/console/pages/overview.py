"""The overview: outcomes over time, and what needs attention.

Finished sagas count by their start time. The time to compensate runs from the failure to the end of the rollback,
including any wait for an operator. It covers each definition's newest 200 compensated sagas in the period.
"""

import asyncio
import time

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from starlette.responses import Response

from amends.cli.console.pages.holds import active_holds
from amends.cli.console.pages.registry import participant_facts, queue_statistics
from amends.cli.console.rollbacks import recent_rollbacks
from amends.cli.console.search import find_sagas
from amends.cli.console.visit import Visit
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.failing import failing_heading
from amends.cli.operator.holds import unmatched_holds
from amends.cli.operator.letter_groups import LetterGroup, by_cause
from amends.v1.operator_service_pb2 import (
    GetSagaStatisticsRequest,
    KeptSignal,
    ListDeadLettersRequest,
    ListKeptSignalsRequest,
)
from amends.v1.saga_pb2 import DeadLetter
from amends.v1.saga_service_pb2 import ListSagasRequest

PERIODS = {"5m": (30, 10), "1h": (30, 120), "24h": (24, 3_600), "7d": (28, 21_600), "30d": (30, 86_400)}
"""The number of buckets in each period, and their length in seconds."""

SHOWN_GROUPS = 3
"""The template shows this many groups of dead letters, and this many holds."""

STALLED_S = 300
"""The template repeats this time in its text and its link."""

STILL_S = 10
"""A queue needs attention if no call has been answered for this long, which is a call's default timeout."""

UNCLAIMED_S = 3_600
"""A kept signal needs attention after this long, as for its alert. A younger one is probably just early."""


async def overview(visit: Visit) -> Response:
    api = visit.api
    period = visit.query.get("period", "24h").strip().lower()
    if period not in PERIODS:
        raise CommandError(f"The period must be one of {', '.join(PERIODS)}.")

    count, length_s = PERIODS[period]
    last = int(time.time()) // length_s + 1  # aligned buckets keep their counts between refreshes
    edges = [Timestamp(seconds=bucket * length_s) for bucket in range(last - count, last + 1)]
    request = GetSagaStatisticsRequest(start_time=edges[0], end_time=edges[-1], bucket_count=count)
    stalled_request = ListSagasRequest(stalled_for=Duration(seconds=STALLED_S), without_waits=True, page_size=20)
    letters_request = ListDeadLettersRequest(page_size=1, detailed_groups=True, with_offers=visit.may_act)

    current = asyncio.gather(
        api.call(api.operator.GetSagaStatistics, request),
        api.call(api.operator.ListDeadLetters, letters_request),
        find_sagas(api, stalled_request),
        participant_facts(visit),
        active_holds(visit),
        queue_statistics(visit),
    )
    found, rollbacks, unclaimed = await asyncio.gather(current, recent_rollbacks(api, edges[0]), _unclaimed(api))
    statistics, letters, stalled, (offline, function_names), holds, calls = found

    groups = by_cause(letters.groups)
    letter_errors = await asyncio.gather(*(_oldest_error(api, group) for group in groups[:SHOWN_GROUPS]))

    still_since_s = time.time() - STILL_S
    rows = sorted(statistics.definitions, key=lambda row: -sum(row.committed_counts) - sum(row.compensated_counts))
    return visit.render(
        "overview",
        periods=PERIODS,
        period=period,
        edges=edges,
        rows=rows,
        committed=[sum(row.committed_counts[bucket] for row in rows) for bucket in range(count)],
        compensated=[sum(row.compensated_counts[bucket] for row in rows) for bucket in range(count)],
        groups=groups,
        letter_errors=letter_errors,
        stalled=stalled,
        rollbacks=rollbacks,
        unclaimed=unclaimed,
        offline=offline,
        function_names=function_names,
        holds=holds,
        unmatched=await unmatched_holds(api, holds[:SHOWN_GROUPS]),
        failing_methods=[
            (failing_heading(failing, function_names.get(failing.method, "")), failing)
            for failing in calls.failing_methods
        ],
        failing=[queue for queue in calls.queues if queue.function_error],
        # `progress_time` is unset under a hold, or if no call waits for a slot.
        still_queues=[queue for queue in calls.queues if 0 < queue.progress_time.seconds <= still_since_s],
    )


async def _unclaimed(api: Connection) -> list[KeptSignal]:
    """Return the oldest kept signal, if it needs attention."""
    page = await api.call(api.operator.ListKeptSignals, ListKeptSignalsRequest(page_size=1))
    return [signal for signal in page.kept_signals if signal.create_time.seconds <= time.time() - UNCLAIMED_S]


async def _oldest_error(api: Connection, group: LetterGroup) -> str:
    request = ListDeadLettersRequest(
        method=group.method,
        without_method=not group.method,
        reasons=[DeadLetter.Reason.Value(f"REASON_{group.reason}")],
        last_status_code=group.status_code,
        error_reason=group.error_reason,
        page_size=1,
    )
    page = await api.call(api.operator.ListDeadLetters, request)
    return "".join(letter.last_error for letter in page.dead_letters)
