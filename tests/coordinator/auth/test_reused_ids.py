"""The id of a deleted saga carries no rights over to the next saga that has it."""

import asyncio
from contextlib import suppress

import grpc
import pytest

from amends.v1.saga_service_pb2 import GetSagaRequest, ListSagasRequest
from tests.support.teams import b_definition, order, refusal, two_teams
from tests.support.waiting import pause

pytestmark = [pytest.mark.security, pytest.mark.slow]


@pytest.mark.invariant("S9")
async def test_first_team_cannot_read_the_saga_that_reuses_its_id(site):
    async with two_teams(site, retention_s=0.5, delete_after_s=3, sweep_interval_s=0.1) as teams:
        request = GetSagaRequest(saga_id="o-1")

        async def until_none(matches):
            async with asyncio.timeout(60):
                while any(map(matches, (await teams["viewer"].sagas.ListSagas(ListSagasRequest())).sagas)):
                    await pause()

        await teams.announce_b()
        await teams["b"].register(b_definition())
        await teams["operator"].start("b-order", order(), saga_id="o-1")
        await until_none(lambda saga: not saga.purged)
        with suppress(grpc.aio.AioRpcError):  # On a busy machine, it may be deleted by now.
            await teams["b"].sagas.GetSaga(request)
        await until_none(lambda _: True)
        await teams["a"].open("a-open", "o-1")

        assert (await refusal(teams["b"].sagas.GetSaga(request))).startswith("PERMISSION_DENIED")
