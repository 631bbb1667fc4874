"""An operator's connection to the coordinator."""

import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial

from amends._client.connection.credentials import Credentials
from amends._client.rpc.doubt import Doubt, undecided_error
from amends._client.rpc.transport import Timeouts, Transport, matching_sagas
from amends.errors import CoordinatorUnavailableError
from amends.v1.operator_service_pb2 import (
    ListDeadLettersRequest,
    ListSchedulesRequest,
    ReleaseHoldRequest,
    ScheduleStatus,
)
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.registry_service_pb2 import ListParticipantsRequest, Participant
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import DeadLetter, Saga
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, ListSagaDefinitionsRequest, ListSagasRequest

CALL_TIMEOUT_S = 10.0
MAX_PAGE_SIZE = 1_000
RETRIED_REASONS = frozenset({"OVERLOADED", "JWKS_UNAVAILABLE"})
"""The coordinator is up and changed nothing, so a command retries for `CALL_TIMEOUT_S`."""


class Connection(Transport):
    """A transport to all public services. Calls fail fast, but waits and established watches survive outages."""

    def __init__(self, address: str, credentials: Credentials | None = None) -> None:
        credentials = credentials or Credentials.from_env()
        super().__init__(address, Timeouts(call_s=CALL_TIMEOUT_S, unavailable_s=0), credentials=credentials)
        self.operator = OperatorServiceStub(self.channel)
        self.registry = RegistryServiceStub(self.channel)
        self.notices.warn = partial(print, file=sys.stderr, flush=True)

    async def newest_sagas(self, filters: ListSagasRequest, limit: int) -> AsyncGenerator[Saga]:
        """Yield up to `limit` matching sagas, newest first or in the order of a lock's queue."""
        request = ListSagasRequest(page_size=min(limit, MAX_PAGE_SIZE))
        request.MergeFrom(filters)
        async with aclosing(matching_sagas(self, request)) as sagas:
            async for saga in sagas:
                yield saga
                limit -= 1
                if limit <= 0:
                    return

    async def definition(self, name: str, version: str = "") -> SagaDefinition:
        """Fetch a version of a definition, or else its default version."""
        response = await self.call(self.sagas.GetSagaDefinition, GetSagaDefinitionRequest(name=name, version=version))
        return response.definition

    async def definitions(self) -> list[SagaDefinition]:
        """Fetch every version of every definition, newest first. They have no descriptors."""
        pages = self.pages(self.sagas.ListSagaDefinitions, ListSagaDefinitionsRequest(page_size=1_000))
        return [definition async for page in pages for definition in page.definitions]

    async def participants(self) -> list[Participant]:
        pages = self.pages(self.registry.ListParticipants, ListParticipantsRequest(page_size=MAX_PAGE_SIZE))
        return [participant async for page in pages for participant in page.participants]

    async def schedules(self) -> Sequence[ScheduleStatus]:
        return (await self.call(self.operator.ListSchedules, ListSchedulesRequest())).schedules

    async def add_offers(self, letter: DeadLetter) -> None:
        """Ask what can be done with one dead letter. Its saga may have too many to ask about them all."""
        request = ListDeadLettersRequest(saga_id=letter.saga_id, step=letter.step, with_offers=True)
        page = await self.call(self.operator.ListDeadLetters, request)
        for listed in page.dead_letters:
            if listed.dead_letter_id == letter.dead_letter_id:
                letter.offers.extend(listed.offers)

    async def release_hold(self, request: ReleaseHoldRequest) -> bool:
        """Return whether there was a hold to release."""
        with Doubt(request) as doubt:
            response = await self.call(self.operator.ReleaseHold, request, doubt=doubt)
        if doubt.may_still_arrive and not response.released:  # That attempt would release the next hold on the target.
            raise undecided_error("there is no such hold")
        return response.released

    def _retry_limit_s(self, error: CoordinatorUnavailableError) -> float:
        return CALL_TIMEOUT_S if error.reason in RETRIED_REASONS else super()._retry_limit_s(error)

    def _error_prefix(self, doing: str) -> str:
        return ""  # the user has just typed the command
