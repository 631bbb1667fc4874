"""Who may retry a saga, and who may read the calls that a retry has replaced."""

import asyncio

import pytest

from amends.v1.operator_service_pb2 import RetrySagaRequest
from amends.v1.saga_service_pb2 import GetSagaPayloadRequest, GetSagaRequest
from tests.support.teams import CARD, b_definition, order, order_class, refusal, two_teams
from tests.support.waiting import pause

pytestmark = [pytest.mark.security, pytest.mark.slow]


async def viewed_once(teams, condition):
    async with asyncio.timeout(30):
        while not condition(saga := (await teams["viewer"].sagas.GetSaga(GetSagaRequest(saga_id="b-1"))).saga):
            await pause()
    return saga


async def test_only_an_operator_retries_and_a_replaced_call_keeps_its_grants(site):
    async with two_teams(site) as teams:
        written = b_definition()
        written.repair_timeout.seconds = 3_600
        await teams.announce_b()
        await teams["b"].register(written)
        await teams["b"].start("b-order", order("nowhere"), saga_id="b-1")
        await viewed_once(teams, lambda saga: saga.stopped)

        preview = RetrySagaRequest(saga_id="b-1", validate_only=True)
        for name in ("b", "viewer"):
            assert "PERMISSION_DENIED" in await refusal(teams[name].operator.RetrySaga(preview))
        await teams["operator"].operator.RetrySaga(RetrySagaRequest(saga_id="b-1"))

        saga = await viewed_once(teams, lambda saga: saga.rewound_intents)
        replaced = order_class().FromString(saga.rewound_intents[0].request.value)
        assert replaced.owner == "nowhere"
        assert replaced.card != CARD

        payload = GetSagaPayloadRequest(saga_id="b-1", name="~1/request")
        assert "PERMISSION_DENIED" in await refusal(teams["a"].sagas.GetSagaPayload(payload))
