"""Finds the holds that match nothing, for the CLI and the console. A hold on a misspelt name pauses no call."""

from collections.abc import Sequence

from amends.cli.operator.connection import Connection
from amends.v1.operator_service_pb2 import GetSagaStatisticsRequest, Hold
from amends.v1.saga_service_pb2 import ListSagasRequest

FEW_HOLDS = 100
"""For this many holds, one request each costs less than counting all sagas by definition."""


async def participant_names(api: Connection) -> set[str]:
    return {participant.name for participant in await api.participants()}


async def definition_names(api: Connection) -> set[str]:
    return {definition.name for definition in await api.definitions()}


async def schedule_names(api: Connection) -> set[str]:
    return {schedule.name for schedule in await api.schedules()}


async def unmatched_holds(api: Connection, holds: Sequence[Hold]) -> list[Hold]:
    """Return the holds whose target is neither registered nor the definition of any saga."""
    unmatched: list[Hold] = []
    for scope, fetch_names in (Hold.SCOPE_PARTICIPANT, participant_names), (Hold.SCOPE_SCHEDULE, schedule_names):
        if in_scope := [hold for hold in holds if hold.scope == scope]:
            names = await fetch_names(api)
            # The hold on one key of a schedule has the target "name/key".
            unmatched += (hold for hold in in_scope if hold.target.partition("/")[0] not in names)

    # The list of definitions may be long, and lacks those of client-driven sagas and children, so it comes last.
    unused = await _without_sagas(api, [hold for hold in holds if hold.scope == Hold.SCOPE_DEFINITION])
    if unused:
        names = await definition_names(api)
        unmatched += (hold for hold in unused if hold.target not in names)
    return unmatched


async def _without_sagas(api: Connection, holds: Sequence[Hold]) -> list[Hold]:
    if len(holds) <= FEW_HOLDS:
        return [hold for hold in holds if not await _has_sagas(api, hold.target)]

    statistics = await api.call(api.operator.GetSagaStatistics, GetSagaStatisticsRequest())
    names = {row.definition_name for row in statistics.definitions}
    return [hold for hold in holds if hold.target not in names]


async def _has_sagas(api: Connection, definition: str) -> bool:
    page = await api.call(api.sagas.ListSagas, ListSagasRequest(definition_name=definition, page_size=1))
    return bool(page.sagas)
