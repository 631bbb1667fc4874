"""Fills a page of sagas. The coordinator bounds the work of each request, so a rare saga may take several."""

from __future__ import annotations

from copy import copy

from amends.cli.operator.connection import Connection
from amends.v1.saga_service_pb2 import ListSagasRequest, ListSagasResponse

MAX_REQUESTS = 16
"""Each request passes over some 7,000 sagas that do not match."""


async def find_sagas(api: Connection, request: ListSagasRequest) -> ListSagasResponse:
    """List one page. A search for stalled or failing sagas goes on past the many that only wait."""
    page = await api.call(api.sagas.ListSagas, request)
    rest = copy(request)
    for _ in range(MAX_REQUESTS - 1):
        rest.page_token = page.next_page_token
        rest.page_size = request.page_size - len(page.sagas)
        if not (rest.page_token and rest.page_size and (request.HasField("stalled_for") or request.failing_method)):
            break

        more = await api.call(api.sagas.ListSagas, rest)
        page.sagas.extend(more.sagas)
        page.next_page_token = more.next_page_token
    return page
