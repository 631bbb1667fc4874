"""A second request for a hold is told from the retry of the first, whose reply may have been lost."""

import asyncio

import pytest

from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.api.refusals import refused
from tests.support.scenarios.coordinator import in_process_coordinator

HOLD = {"scope": "SCOPE_PARTICIPANT", "target": "shop", "reason": "maintenance", "claimed_actor": "ada"}


@pytest.fixture(params=["memory:", "sqlite:///{}/ledger.db"])
async def operator(request, tmp_path):
    async with in_process_coordinator(tmp_path, ledger_url=request.param.format(tmp_path)) as node:
        yield OperatorServiceStub(node.channel)


async def verbs(operator):
    log = await operator.ListAuditEntries(pb.ListAuditEntriesRequest())
    return sorted(entry.verb for entry in log.audit_entries)


@pytest.mark.parametrize("request_id", ["", "first"])
async def test_retry_succeeds_and_another_request_is_refused(operator, request_id):
    request = pb.PlaceHoldRequest(**HOLD, request_id=request_id)
    first, retry = await asyncio.gather(operator.PlaceHold(request), operator.PlaceHold(request))
    assert first == retry

    for change in ({"claimed_actor": "bo"}, {"reason": "a deploy"}, {"request_id": "second"}, {"request_id": "second"}):
        refusal = await refused(operator.PlaceHold(pb.PlaceHoldRequest(**HOLD | change)))
        assert refusal.reason == "HOLD_EXISTS"
        assert "(ada) already has one on shop" in refusal.message
    assert await verbs(operator) == ["PlaceHold", *["PlaceHoldRefused"] * 3]


async def test_retried_release_succeeds_and_leaves_a_newer_hold(operator):
    release = pb.ReleaseHoldRequest(**HOLD, request_id="first")
    await operator.PlaceHold(pb.PlaceHoldRequest(**HOLD))
    assert (await operator.ReleaseHold(release)).released
    assert not (await operator.ReleaseHold(pb.ReleaseHoldRequest(**HOLD, request_id="second"))).released

    await operator.PlaceHold(pb.PlaceHoldRequest(**HOLD))
    assert (await operator.ReleaseHold(release)).released
    assert len((await operator.ListHolds(pb.ListHoldsRequest())).holds) == 1
