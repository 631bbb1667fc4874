"""Dead letters by group, and bulk retry and resolve."""

import math
from collections.abc import Sequence
from contextlib import suppress

from starlette.exceptions import HTTPException
from starlette.responses import Response

from amends.cli.console.forms import (
    confirm,
    describe_error,
    read_rate,
    require_reviewed,
    retry_request,
    shown_until,
    was_reviewed,
)
from amends.cli.console.pages.holds import active_holds
from amends.cli.console.pages.registry import participant_facts
from amends.cli.console.visit import Visit
from amends.cli.operator.bulk import DEFAULT_RATE_PER_S, BulkRun, Command, Job
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import complete_method, letter_filters, read_enum
from amends.cli.operator.letter_groups import by_cause, group_of_one
from amends.cli.operator.offers import RESOLUTIONS, bulk_refusals, offer_of
from amends.errors import CoordinatorError, InvalidRequestError
from amends.v1.operator_service_pb2 import (
    Hold,
    ListDeadLettersRequest,
    ResolveDeadLetterRequest,
    RetryDeadLetterRequest,
)
from amends.v1.saga_pb2 import DeadLetter, Offer, Resolution

SHOWN_GROUPS = 50
FILTERS = {
    "saga": "saga_id",
    "participant": "participant",
    "step": "step",
    "definition": "definition_name",
    "method": "method",
    "code": "last_status_code",
    "error_reason": "error_reason",
}
"""Request fields by URL parameter."""


async def dead_letter_list(visit: Visit) -> Response:
    try:
        request = await _filters(visit)
        request.page_token = visit.query.get("page", "")
        request.with_offers = visit.may_act
        page = await visit.api.call(visit.api.operator.ListDeadLetters, request)
    except (CommandError, InvalidRequestError) as error:
        _, message = describe_error(error)
        return visit.render("dead_letters", 400, error=message)

    _, names = await participant_facts(visit)
    groups = by_cause(page.groups)
    return visit.render("dead_letters", page=page, groups=groups, shown=SHOWN_GROUPS, function_names=names, error="")


async def bulk(visit: Visit, *, verb: str) -> Response:
    """The form is the dry run: it shows what the filters select, without what the coordinator would refuse."""
    filters = await _filters(visit)
    empty_command = RetryDeadLetterRequest() if verb == "retry" else ResolveDeadLetterRequest()
    preview = BulkRun(visit.api, empty_command)
    await preview.select(filters, with_offers=True)

    commands = ["RETRY"] if verb == "retry" else RESOLUTIONS
    refusals = {command: bulk_refusals(preview.letters, command, forced=True) for command in commands}
    # These dead letters are left out, because every command of this form would be refused.
    left_out = {
        letter_id: refusal
        for letter_id, refusal in refusals[commands[0]].items()
        if all(letter_id in refused for refused in refusals.values())
    }
    letters = [letter for letter in preview.letters if letter.dead_letter_id not in left_out]

    async def apply(reason: str) -> str:
        command: Command = retry_request(visit, reason)
        if verb == "resolve":
            resolution = read_enum("resolution", Resolution.DESCRIPTOR, visit.form.get("resolution", ""))
            # No claimed actor: it would replace the signed-in user as the call's `resolved_by`.
            command = ResolveDeadLetterRequest(reason=reason, resolution=resolution)

        run = BulkRun(visit.api, command, rate_per_s=read_rate(visit))
        reviewed = _reviewed(visit, letters)
        unforced = bulk_refusals(reviewed, "RETRY") if verb == "retry" and "force" not in visit.form else {}
        run.keep(letter for letter in reviewed if letter.dead_letter_id not in unforced)
        if not run.letters:
            raise CommandError("A repeat of these calls is not safe. Allow it, or resolve them.")
        return visit.backend.add_job(Job(run, verb=verb, reason=reason))

    return await confirm(
        visit,
        "bulk",
        apply,
        back=visit.url("/dead-letters"),
        verb=verb,
        letters=letters,
        groups=by_cause(map(group_of_one, letters)),
        total=len(letters),
        terminated_count=preview.terminated_count,
        refusals=list(left_out.values()),
        commands=[command for command in commands if len(refusals[command]) == len(left_out)],
        forced_count=len(bulk_refusals(letters, "RETRY")),
        needs_response=any(offer_of(letter, "HAPPENED").condition == Offer.CONDITION_RESPONSE for letter in letters),
        holds=await _holds_on(visit, letters),
        rate=DEFAULT_RATE_PER_S,
    )


def _reviewed(visit: Visit, letters: list[DeadLetter]) -> list[DeadLetter]:
    """Return the dead letters that the submitted form showed. An error gives the count of the form that follows."""
    until_ns = shown_until(visit) if "until" in visit.form else math.inf
    shown = [letter for letter in letters if letter.open_time.ToNanoseconds() <= until_ns]

    # In an outage, the count changes all the time. The second confirmation covers only what its form showed.
    if not ("reviewed" in visit.form and shown and was_reviewed(visit, len(shown))):
        require_reviewed(visit, len(letters))
        if len(shown) < len(letters):
            raise CommandError(f"Some of these {len(letters):,} dead letters are new. Review them, and confirm again.")
    return shown


async def _holds_on(visit: Visit, letters: Sequence[DeadLetter]) -> list[Hold]:
    """Return the holds behind which retried calls would wait."""
    keys = {(Hold.SCOPE_EVERYTHING, "")}
    for letter in letters:
        keys |= {(Hold.SCOPE_PARTICIPANT, letter.participant), (Hold.SCOPE_DEFINITION, letter.definition_name)}
    return [hold for hold in await active_holds(visit) if (hold.scope, hold.target) in keys]


async def job_progress(visit: Visit) -> Response:
    job = _job(visit)
    holds: list[Hold] = []
    if isinstance(job.run, BulkRun) and job.verb == "retry" and job.state != "RUNNING" and job.progress.applied:
        with suppress(CoordinatorError):  # This page must work during an outage.
            holds = await _holds_on(visit, job.run.letters)
    return visit.render("job", job=job, holds=holds)


async def stop_job(visit: Visit) -> Response:
    if visit.submitted:
        await _job(visit).stop(timeout_s=1)
    return visit.redirect(visit.request.url.path.removesuffix("/stop"))


def _job(visit: Visit) -> Job:
    job = visit.backend.jobs.get(visit.request.path_params["id"])
    if job is None:
        raise HTTPException(404, "The console no longer has this run. The audit log shows what it did.")
    return job


async def _filters(visit: Visit) -> ListDeadLettersRequest:
    """An unknown parameter is an error, because ignoring it would widen a bulk command."""
    for name in visit.query:
        if name not in (*FILTERS, "cause", "page"):
            raise CommandError(f"Unknown filter {name!r}. The filters are {', '.join(FILTERS)} and cause.")
    given = [(name, value) for name, value in visit.query.multi_items() if value.strip()]
    causes = [value for name, value in given if name == "cause"]
    values = {FILTERS[name]: value for name, value in given if name in FILTERS}
    request = letter_filters(values, causes, "cause")
    await complete_method(visit.api, request)
    request.page_size = 50
    return request
