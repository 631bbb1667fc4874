"""Outcome counts and compensation times."""

import pytest
from msgspec.structs import replace

from amends.v1.operator_service_pb2 import GetSagaStatisticsRequest
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.grpc_api.servicers.statistics import saga_statistics
from tests.support.ledger.sagas import after, full, new, saga

pytestmark = pytest.mark.conformance


async def test_buckets_are_half_open_and_unfinished_sagas_count_at_any_age(ledger):
    request = GetSagaStatisticsRequest(bucket_count=2)
    request.start_time.FromMicroseconds(after(10))
    request.end_time.FromMicroseconds(after(30))
    assert not (await saga_statistics(ledger, request)).definitions

    failure = replace(full("any").failure, time=after(100))
    starts = {"COMMITTED": (9, 10, 19, 20, 30), "COMPENSATED": (5, 21, 22, 29), "RUNNING": (0, 15)}
    for state, times in starts.items():
        for time in times:
            ended = {"failure": failure, "ended_time": after(100 + time)} if state == "COMPENSATED" else {}
            await ledger.start(new(replace(saga(f"s{time}", time=after(time)), state=SagaState(state), **ended)))

    (row,) = (await saga_statistics(ledger, request)).definitions
    assert row.definition_name == "order"
    assert row.committed_counts == [2, 1]
    assert row.compensated_counts == [0, 3]
    assert row.running_count == 2
    assert row.compensating_count == 0
    assert row.compensation_failed_count == 0
    assert row.median_compensation_duration.ToMicroseconds() == 22
    assert row.p95_compensation_duration.ToMicroseconds() == 29
