"""Lists, places and releases holds."""

from collections.abc import Sequence
from uuid import uuid4

from starlette.responses import Response

from amends._text.inputs import clean
from amends.cli.console.forms import ACTOR, confirm
from amends.cli.console.visit import Visit
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_enum
from amends.cli.operator.holds import definition_names, participant_names, unmatched_holds
from amends.v1.operator_service_pb2 import Hold, ListHoldsRequest, PlaceHoldRequest, ReleaseHoldRequest, ScheduleStatus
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
    holds = await active_holds(visit)
    return visit.render("holds", holds=holds, unmatched=await unmatched_holds(visit.api, holds))


async def create(visit: Visit) -> Response:
    api = visit.api
    if not visit.submitted:
        visit.form = visit.query  # links can prefill the form
    target = clean(visit.form.get("target", ""))
    unmatched: list[Hold] = []

    async def apply(reason: str) -> None:
        scope = read_enum("scope", Hold.Scope.DESCRIPTOR, visit.form.get("scope", ""))
        # The confirmation holds the name, so it does not cover another mistake.
        if target and visit.form.get("unknown_name") != target:
            unmatched.extend(await unmatched_holds(api, [Hold(scope=scope, target=target)]))
        if unmatched:
            raise CommandError(f"This hold would match nothing. Check the scope and the name {target!r}.")

        request = PlaceHoldRequest(
            scope=scope, target=target, reason=reason, claimed_actor=ACTOR, request_id=uuid4().hex
        )
        await api.call(api.operator.PlaceHold, request)

    names = {"Participant": await participant_names(api), "Definition": await definition_names(api)}
    return await confirm(visit, "hold", apply, back="/holds", names=names, unmatched=unmatched)


async def release(visit: Visit) -> Response:
    scope = read_enum("scope", Hold.Scope.DESCRIPTOR, visit.query.get("scope", ""))
    return await release_form(visit, scope, visit.query.get("target", ""), back="/holds")


async def release_form(
    visit: Visit, scope: Hold.Scope.ValueType, target: str, *, back: str, schedule: ScheduleStatus | None = None
) -> Response:
    request = ReleaseHoldRequest(scope=scope, target=target, claimed_actor=ACTOR, request_id=uuid4().hex)
    holds = {(hold.scope, hold.target): hold for hold in await active_holds(visit)}
    hold = holds.get((request.scope, request.target))

    async def apply(reason: str) -> None:
        if hold and visit.form.get("seen") != hold.create_time.ToJsonString():
            raise CommandError("The hold that you saw has been released, and this is a new one. Review it first.")
        request.reason = reason
        if not (hold and await visit.api.release_hold(request)):
            raise CommandError("This hold has already been released. The audit log shows by whom.")

    return await confirm(visit, "release", apply, back=back, request=request, hold=hold, schedule=schedule)
