"""Reruns of one saga, and of the sagas that a list shows."""

from __future__ import annotations

from starlette.responses import Response

from amends._client.filters import SAGA_FILTERS
from amends._console.forms import ACTOR, confirm
from amends._console.pages.sagas import list_request
from amends._console.visit import Visit
from amends._operator.bulk import Job
from amends._operator.errors import CommandError
from amends._operator.reruns import BulkRerun, was_stopped
from amends.v1.operator_service_pb2 import RerunSagaRequest

SHOWN_CAUSES = 50


async def rerun_one(visit: Visit) -> Response:
    saga = await visit.api.get(visit.request.path_params["id"])
    if not visit.submitted:  # shows a refusal before the user types a reason
        await visit.api.call(visit.api.operator.RerunSaga, RerunSagaRequest(saga_id=saga.saga_id, validate_only=True))

    async def apply(reason: str) -> str:
        request = RerunSagaRequest(saga_id=saga.saga_id, reason=reason, claimed_actor=ACTOR)
        response = await visit.api.call(visit.api.operator.RerunSaga, request)
        return f"/sagas/{response.rerun_saga_id}"

    back = f"/sagas/{saga.saga_id}"
    return await confirm(visit, "rerun", apply, back=back, saga=saga, was_stopped=was_stopped(saga))


async def rerun_matching(visit: Visit) -> Response:
    """The form shows what the filters select. The run leaves out sagas that have rolled back since."""
    for name in visit.query:  # ignoring one would widen the run
        if name not in SAGA_FILTERS:
            raise CommandError(f"Unknown filter {name!r}.")
    filters = list_request(visit)
    if visit.submitted:
        shown_ns = visit.form.get("until", "")
        if not (shown_ns.isdecimal() and len(shown_ns) < 20):
            raise CommandError("The form is incomplete. Reload it and try again.")
        filters.latest_update_time.FromNanoseconds(int(shown_ns))
    command = RerunSagaRequest(claimed_actor=ACTOR)
    run = BulkRerun(visit.api, command)
    await run.select(filters)

    async def apply(reason: str) -> str:
        command.reason = reason
        return visit.backend.add_job(Job(run, verb="rerun", reason=reason))

    back = visit.url("/sagas")
    return await confirm(visit, "rerun_matching", apply, back=back, run=run, shown=SHOWN_CAUSES)
