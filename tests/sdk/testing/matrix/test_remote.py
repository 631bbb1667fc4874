"""The matrix tests a `Remote`, and explains a failure by the protocol's rules."""

from contextlib import nullcontext

import grpc
import pytest

from amends import Committed, Guarantee, Saga
from amends.testing import FaultMatrix, Rehearsal, run
from tests.sdk.testing.plain_stock import (
    TEA,
    ObeysLacksResponse,
    Release,
    ReleasesById,
    Reserve,
    Stock,
    sale,
    sale_by_id,
    serving,
)

pytestmark = pytest.mark.virtual_time


def matrix_of(saga, stock):
    return FaultMatrix(saga, input=TEA, world=lambda: nullcontext(stock.reset()))


def run_case(saga, stock, name):
    with serving(stock):
        return matrix_of(saga, stock).run(f"sale/reserve/{name}")


class RunsLateActions(Stock):
    def release(self, request, headers, context):
        self.holds.discard(headers["amends-action-key"])
        return b""


class DeletesReleasedKeys(Stock):
    def release(self, request, headers, context):
        if self.responses.get(headers["amends-action-key"]) is None:
            return super().release(request, headers, context)

        self.holds.discard(headers["amends-action-key"])
        del self.responses[headers["amends-action-key"]]
        return b""


class RejectsRepeats(Stock):
    def reserve(self, request, headers, context):
        if headers["idempotency-key"] in self.responses:
            context.abort(grpc.StatusCode.ALREADY_EXISTS, "seen before")
        return super().reserve(request, headers, context)


class NeedsAHold(Stock):
    def release(self, request, headers, context):
        if headers["amends-action-key"] not in self.holds:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "no such hold")
        return super().release(request, headers, context)


class ReleasesNothing(Stock):
    def release(self, request, headers, context):
        return b""


@pytest.mark.parametrize(
    ("stock", "case", "advice"),
    [
        (RunsLateActions, "action/late-arrival", "see rule 6 of"),
        (DeletesReleasedKeys, "action/duplicate-after-undo", "keep the action's key after the compensation"),
        (RejectsRepeats, "action/reply-lost", "give each repeat the first response"),
        pytest.param(NeedsAHold, "action/request-always-lost", "must answer OK", marks=pytest.mark.slow),
        pytest.param(NeedsAHold, "compensation/reply-lost", "must answer OK", marks=pytest.mark.slow),
        (ReleasesNothing, "action/soft-abort", "must undo exactly the work"),
    ],
)
def test_report_links_the_broken_rule(stock, case, advice):
    report = run_case(sale, stock(), case).report()

    assert advice in report
    assert "Participant protocol > Rules" in report
    assert "amends.testing" not in report


@pytest.mark.invariant("S4")
def test_compensation_that_ignores_its_lost_response_is_parked():
    result = run_case(sale_by_id, ReleasesById(), "action/reply-always-lost")

    assert "the compensation got no hold_id" in result.end
    assert not result.consistent
    assert "Barrier protocol > A lost response" in result.report()


@pytest.mark.slow
def test_race_does_not_blame_the_late_request_for_a_lost_response():
    report = run_case(sale_by_id, ReleasesById(), "action/late-arrival-races-undo").report()

    assert "amends-lacks-response" in report
    assert "accept_late_requests" not in report


@pytest.mark.parametrize("fault", ["reply-always-lost", "late-arrival"])
def test_compensation_that_obeys_the_header_is_proven(fault):
    stock = ObeysLacksResponse()

    result = run_case(sale_by_id, stock, f"action/{fault}")

    assert result.consistent, result.report()
    assert "unproven" not in result.end
    assert any("amends-lacks-response" in call for call in stock.calls)


def test_duplicates_reach_the_service():
    stock = Stock()

    result = run_case(sale, stock, "action/duplicate-at-once")

    assert result.consistent
    assert len(stock.calls) == 2


def test_crash_before_the_commit_is_skipped_with_its_reason():
    result = run_case(sale, Stock(), "action/participant-dies-before-commit")

    assert not result.met
    assert result.skip_reason.startswith("participant-dies-before-commit cannot run at a Remote")


@pytest.mark.slow
def test_concurrent_sagas_share_a_remote():
    class Shop(Stock):
        def check_all(self, ends):
            assert len(self.holds) == sum(isinstance(end, Committed) for end in ends)

    with serving(Shop()) as stock:
        matrix = FaultMatrix.concurrent(sale, inputs=[TEA, TEA], world=lambda: nullcontext(stock.reset()))
        results = [matrix.run(case) for case in matrix.cases()]

    assert [result.report() for result in results if not (result.consistent and result.met)] == []


@pytest.mark.parametrize("by_key", [True, False])
@pytest.mark.invariant("S4")
def test_hold_that_answers_on_its_retry_is_proven_only_if_it_is_released_by_key(by_key):
    """The first attempt may still arrive. Only a service that stores keys is sure to ignore it."""

    class LosesFirstReply(Stock):
        def reserve(self, request, headers, context):
            response = super().reserve(request, headers, context)
            if len(self.calls) == 1:
                context.abort(grpc.StatusCode.UNAVAILABLE, "the reply is lost")
            if len(self.calls) == 2:
                context.set_trailing_metadata([("amends-abort-bin", b"changed my mind")])
            return response

    saga = Saga("sale", input=type(TEA))
    undo = Release() if by_key else Reserve(sku=saga.input.sku, quantity=-1)
    saga.step("reserve", Reserve(sku=saga.input.sku), compensation=undo, guarantee=Guarantee.KEY, by_key=by_key)

    async def main():
        async with Rehearsal(stock.participants()) as rehearsal:
            return await rehearsal.run(saga, TEA)

    with serving(LosesFirstReply()) as stock:
        end = run(main)

    assert (end.reason, end.unproven) == ("ABORTED_BY_STEP", not by_key)
