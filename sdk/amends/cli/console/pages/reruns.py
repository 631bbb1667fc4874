"""Reruns of one saga, and of the sagas that a list shows."""

import math

from starlette.responses import Response

from amends._text.inputs import clean
from amends.cli.console.forms import ACTOR, confirm, require_reviewed, shown_until
from amends.cli.console.pages.sagas import list_request, require_known_filters
from amends.cli.console.rollbacks import SAMPLE_SIZE
from amends.cli.console.visit import Visit
from amends.cli.operator.bulk import Job
from amends.cli.operator.errors import CommandError
from amends.cli.operator.reruns import BulkRerun, why_unwanted
from amends.v1.operator_service_pb2 import RerunSagaRequest
from amends.v1.saga_service_pb2 import ListSagasRequest

SHOWN_CAUSES = 50
SHOWN_PROBLEMS = 5
OPTIONS = ("allow_unproven", "use_version")
"""The query parameters that are not filters. They are in the URL, so the form shows their effect before it is sent."""


async def rerun_one(visit: Visit) -> Response:
    saga = await visit.api.get(visit.request.path_params["id"])
    command = _command(visit)
    command.saga_id = saga.saga_id

    # A refusal shows before the user types a reason. The form itself offers to allow an unproven saga.
    check = RerunSagaRequest(
        saga_id=saga.saga_id,
        validate_only=True,
        allow_unproven=True,
        definition_version=command.definition_version,
        check_version=True,
    )
    preview = await visit.api.call(visit.api.operator.RerunSaga, check)
    unwanted = why_unwanted(saga)

    async def apply(reason: str) -> str:
        if unwanted and visit.form.get("seen") != unwanted.kind:
            raise CommandError("The saga has changed since you opened this form. Read the warning, and confirm again.")
        command.reason = reason
        response = await visit.api.call(visit.api.operator.RerunSaga, command)
        if not response.started:
            raise CommandError(f"The saga has already been rerun as {response.rerun_saga_id}.")
        return f"/sagas/{response.rerun_saga_id}"

    back = f"/sagas/{saga.saga_id}"
    versions = await _versions(visit, saga.definition_name)
    values = {"saga": saga, "preview": preview, "unwanted": unwanted, "versions": versions}
    return await confirm(visit, "rerun", apply, back=back, **values)


async def rerun_matching(visit: Visit) -> Response:
    """The form shows what the filters select. The run leaves out sagas that have rolled back since."""
    require_known_filters(visit, *OPTIONS)
    until_ns = shown_until(visit) if visit.submitted else math.inf

    command = _command(visit)
    run = BulkRerun(visit.api, command)
    await run.select(list_request(visit), until_ns=until_ns)

    async def apply(reason: str) -> str:
        require_reviewed(visit, run.versions.total())
        run.keep_startable()
        # `run` holds this message, and copies it for each saga.
        command.reason = reason
        return visit.backend.add_job(Job(run, verb="rerun", reason=reason))

    back = visit.url("/sagas", **dict.fromkeys(OPTIONS, ""))
    definitions = {cause.definition for cause in run.causes}
    versions = await _versions(visit, *definitions) if len(definitions) == 1 else []
    values = {"run": run, "versions": versions, "shown": SHOWN_CAUSES, "shown_problems": SHOWN_PROBLEMS}
    return await confirm(visit, "rerun_matching", apply, back=back, **values)


def _command(visit: Visit) -> RerunSagaRequest:
    version = clean(visit.query.get("use_version", "")).lower()
    allow_unproven = visit.query.get("allow_unproven") == "on"
    return RerunSagaRequest(claimed_actor=ACTOR, allow_unproven=allow_unproven, definition_version=version)


async def _versions(visit: Visit, name: str) -> list[str]:
    """Return the versions of a definition's newest sagas."""
    page = await visit.api.call(
        visit.api.sagas.ListSagas, ListSagasRequest(definition_name=name, page_size=SAMPLE_SIZE)
    )
    return list(dict.fromkeys(saga.definition_version for saga in page.sagas))
