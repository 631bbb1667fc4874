"""Reads the pages of `ListSagas`, and notices if an older coordinator has ignored a filter."""

from __future__ import annotations

from typing import TYPE_CHECKING

import grpc

from amends.errors import NotYetError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from amends._client.transport import Transport
    from amends.v1.saga_pb2 import Saga
    from amends.v1.saga_service_pb2 import ListSagasRequest, ListSagasResponse


async def matching_sagas(transport: Transport, request: ListSagasRequest) -> AsyncGenerator[Saga]:
    async for page in transport.pages(transport.sagas.ListSagas, request, doing="listing sagas"):
        require_filtered(request, page)
        for saga in page.sagas:
            yield saga


def require_filtered(request: ListSagasRequest, page: ListSagasResponse) -> None:
    """Refuse a page that has a saga with the wrong parent. Check each page, because each may come from another node."""
    is_asked = request.without_parent or request.parent_saga_id
    if is_asked and any(saga.parent_saga_id != request.parent_saga_id for saga in page.sagas):
        raise NotYetError(
            "the coordinator is too old to filter sagas by parent; upgrade it",
            reason="NOT_YET",
            status_code=grpc.StatusCode.UNIMPLEMENTED,
        )
