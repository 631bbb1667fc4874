"""Read-only pages: definitions, participants, nodes and the audit log."""

from typing import Any

from starlette.responses import Response

from amends._text.inputs import clean
from amends.cli.console.graph import layout
from amends.cli.console.search import check_saga_id, find_audit_entries
from amends.cli.console.visit import Visit
from amends.cli.operator.errors import CommandError
from amends.cli.operator.queues import slot_holders
from amends.v1.operator_service_pb2 import (
    GetQueueStatisticsRequest,
    GetQueueStatisticsResponse,
    ListAuditEntriesRequest,
    ListNodesRequest,
)
from amends.v1.registry_service_pb2 import ListParticipantsRequest
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagaDefinitionsRequest


async def definitions(visit: Visit) -> Response:
    return await _page(visit, "definitions", visit.api.sagas.ListSagaDefinitions, ListSagaDefinitionsRequest())


async def definition(visit: Visit) -> Response:
    registered = await visit.api.definition(visit.request.path_params["name"], visit.query.get("version", ""))
    return visit.render("definition", definition=registered, nodes=layout(registered, Saga()))


async def participants(visit: Visit) -> Response:
    request = ListParticipantsRequest(page_token=visit.query.get("page", ""))
    page = await visit.api.call(visit.api.registry.ListParticipants, request)
    statistics = await queue_statistics(visit)
    return visit.render("participants", page=page, queues=statistics.queues, holders=slot_holders(statistics.queues))


async def queue_statistics(visit: Visit) -> GetQueueStatisticsResponse:
    return await visit.api.call(visit.api.operator.GetQueueStatistics, GetQueueStatisticsRequest())


async def nodes(visit: Visit) -> Response:
    return await _page(visit, "nodes", visit.api.operator.ListNodes, ListNodesRequest())


async def audit_log(visit: Visit) -> Response:
    saga_id = clean(visit.query.get("saga", ""))
    request = ListAuditEntriesRequest(saga_id=saga_id, page_token=visit.query.get("page", ""))
    request.without_routine_aborts = not (saga_id or visit.query.get("all"))
    try:
        if saga_id:
            check_saga_id(saga_id)
    except CommandError as error:
        return visit.render("audit", 400, error=str(error))

    page = await find_audit_entries(visit.api, request, visit.query.get("words", ""))
    return visit.render("audit", page=page, error="")


async def participant_facts(visit: Visit) -> tuple[list[str], dict[str, str]]:
    """Return the self-registering participants that have no live instance, and all `Participant.function_names`."""
    offline: list[str] = []
    function_names: dict[str, str] = {}
    for participant in await visit.api.participants():
        function_names.update(participant.function_names)
        if not participant.instances and not participant.HasField("connection"):
            offline.append(participant.name)
    return offline, function_names


async def _page(visit: Visit, template: str, rpc: Any, request: Any) -> Response:
    request.page_token = visit.query.get("page", "")
    return visit.render(template, page=await visit.api.call(rpc, request))
