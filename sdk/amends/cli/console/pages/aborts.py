"""The abort of all the sagas that a list shows."""

import math

from starlette.responses import Response

from amends.cli.console.forms import ACTOR, confirm, read_rate, require_reviewed, shown_until
from amends.cli.console.pages.sagas import list_request, require_known_filters
from amends.cli.console.visit import Visit
from amends.cli.operator.aborts import ABORT_RATE_PER_S, BulkAbort
from amends.cli.operator.bulk import Job
from amends.cli.operator.errors import CommandError
from amends.v1.saga_service_pb2 import AbortSagaRequest


async def abort_matching(visit: Visit) -> Response:
    """The form shows what the filters select. The run leaves out sagas that have started since."""
    require_known_filters(visit)
    filters = list_request(visit)
    if not filters.ByteSize():
        raise CommandError("A bulk abort needs a filter, such as a definition or a label.")

    command = AbortSagaRequest(claimed_actor=ACTOR)
    run = BulkAbort(visit.api, command, rate_per_s=read_rate(visit) if visit.submitted else ABORT_RATE_PER_S)
    await run.select(filters, until_ns=shown_until(visit) if visit.submitted else math.inf)

    async def apply(reason: str) -> str:
        # The sagas of a running batch commit all the time, so only a larger count needs another confirmation.
        shown = visit.form.get("total", "")
        if not (shown.isdecimal() and len(shown) < 10 and 0 < run.progress.total <= int(shown)):
            require_reviewed(visit, run.progress.total)
        # `run` holds this message, and copies it for each saga.
        command.reason = reason
        return visit.backend.add_job(Job(run, verb="abort", reason=reason))

    return await confirm(visit, "abort_matching", apply, back=visit.url("/sagas"), run=run, rate=ABORT_RATE_PER_S)
