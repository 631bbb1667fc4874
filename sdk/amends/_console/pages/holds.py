"""Lists, places and releases holds."""

from __future__ import annotations

from collections.abc import Sequence

from starlette.responses import Response

from amends._console.forms import ACTOR, confirm
from amends._console.visit import Visit
from amends._operator.filters import read_enum
from amends.v1.operator_service_pb2 import Hold, ListHoldsRequest, PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.saga_pb2 import Intent, Saga


async def active_holds(visit: Visit) -> Sequence[Hold]:
    return (await visit.api.call(visit.api.operator.ListHolds, ListHoldsRequest())).holds


def covers(hold: Hold, saga: Saga, intent: Intent) -> bool:
    targets = {
        Hold.SCOPE_PARTICIPANT: [intent.participant],
        Hold.SCOPE_DEFINITION: [saga.definition_name, *saga.ancestor_definition_names],
    }
    return bool(intent.method) and hold.target in targets.get(hold.scope, [""])


async def hold_list(visit: Visit) -> Response:
    return visit.render("holds", holds=await active_holds(visit))


async def create(visit: Visit) -> Response:
    async def apply(reason: str) -> None:
        request = PlaceHoldRequest(target=visit.form.get("target", "").strip(), reason=reason, claimed_actor=ACTOR)
        request.scope = read_enum("scope", Hold.Scope.DESCRIPTOR, visit.form.get("scope", ""))
        await visit.api.call(visit.api.operator.PlaceHold, request)

    if not visit.submitted:
        visit.form = visit.query  # links can prefill the form
    return await confirm(visit, "hold", apply, back="/holds")


async def release(visit: Visit) -> Response:
    request = ReleaseHoldRequest(target=visit.query.get("target", ""), claimed_actor=ACTOR)
    request.scope = read_enum("scope", Hold.Scope.DESCRIPTOR, visit.query.get("scope", ""))

    async def apply(reason: str) -> None:
        request.reason = reason
        await visit.api.call(visit.api.operator.ReleaseHold, request)

    return await confirm(visit, "release", apply, back="/holds", hold=request)
