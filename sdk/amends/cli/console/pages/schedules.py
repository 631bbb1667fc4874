"""Lists, pauses, runs, backfills and deletes the schedules of saga functions and of their keys."""

from secrets import token_hex
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

from starlette.responses import Response

from amends.cli.console.forms import ACTOR, confirm, describe_error, require_reviewed
from amends.cli.console.pages.holds import release_form
from amends.cli.console.visit import Visit
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_key
from amends.cli.operator.schedules import find_schedule, key_of, no_such_schedule, run_schedule
from amends.errors import CoordinatorError, CoordinatorUnavailableError
from amends.v1.operator_service_pb2 import (
    Hold,
    ListSchedulesRequest,
    PlaceHoldRequest,
    RunScheduleRequest,
    RunScheduleResponse,
    ScheduleStatus,
)
from amends.v1.saga_service_pb2 import DeleteScheduleRequest

RANGE_LABELS = frozendict(first="From", last="To")


async def schedule_list(visit: Visit) -> Response:
    """Show every function's schedule. With a name, show that function and its keys, or with a key only that key."""
    api = visit.api
    name = visit.query.get("name", "")
    key = _key(visit) if name and visit.query.get("key", "").strip() else None
    listed = await api.call(api.operator.ListSchedules, ListSchedulesRequest(name=name, key=key))

    keys = None
    if name and key is None:
        request = ListSchedulesRequest(name=name, list_keys=True, page_token=visit.query.get("page", ""))
        keys = await api.call(api.operator.ListSchedules, request)
    return visit.render("schedules", schedules=listed.schedules, keys=keys, name=name)


async def pause(visit: Visit) -> Response:
    schedule = await _schedule(visit)

    async def apply(reason: str) -> None:
        request = PlaceHoldRequest(
            scope=Hold.SCOPE_SCHEDULE,
            target=schedule.schedule_id,
            reason=reason,
            claimed_actor=ACTOR,
            request_id=uuid4().hex,
        )
        await visit.api.call(visit.api.operator.PlaceHold, request)

    return await confirm(visit, "pause_schedule", apply, back=_back(visit), schedule=schedule)


async def resume(visit: Visit) -> Response:
    schedule = await _schedule(visit)
    return await release_form(visit, Hold.SCOPE_SCHEDULE, schedule.schedule_id, back=_back(visit), schedule=schedule)


async def delete(visit: Visit) -> Response:
    schedule = await _schedule(visit)
    key = key_of(schedule)

    async def apply(reason: str) -> str:
        request = DeleteScheduleRequest(definition_name=schedule.name, key=key, reason=reason, claimed_actor=ACTOR)
        if not (await visit.api.call(visit.api.sagas.DeleteSchedule, request)).deleted:
            raise no_such_schedule(schedule.name, key)
        return "/schedules" if key is None else f"/schedules?{urlencode({'name': schedule.name})}"

    return await confirm(visit, "delete_schedule", apply, back=_back(visit), schedule=schedule)


async def run(visit: Visit) -> Response:
    """The URL has the `again_id`, so an operator who goes back and sends the form again starts nothing more."""
    if "again_id" not in visit.query:
        return visit.redirect(visit.url(again_id=token_hex(4)))

    schedule = await _schedule(visit)
    requests = [_request(schedule), _request(schedule, again_id=visit.query["again_id"])]
    present, problem = await _preview(visit, requests[0])
    again, _ = await _preview(visit, requests[1])
    repeated = "".join(again.started_saga_ids).rpartition("-again-")[0]

    async def apply(reason: str) -> str:
        # The form sends the id that it showed, so a tick since then cannot make it run another period.
        for request, preview in zip(requests, (present, again), strict=True):
            if visit.form.get("saga_id") in preview.started_saga_ids:
                await _queue(visit, request, reason)
                return _back(visit, queued=1)
        raise CommandError("Nothing was queued, because that period has a saga already, or a new period has begun.")

    values = {"schedule": schedule, "present": present, "again": again, "repeated": repeated, "problem": problem}
    return await confirm(visit, "run_schedule", apply, back=_back(visit), **values)


async def backfill(visit: Visit) -> Response:
    """Ask for the range, and then confirm its count of periods."""
    schedule = await _schedule(visit)
    ends = {name: visit.query.get(name, "").strip() for name in RANGE_LABELS}
    request = _request(schedule, **ends)

    preview = RunScheduleResponse()
    problem = ""
    if all(ends.values()):
        preview, problem = await _preview(visit, request)
    elif "first" in visit.query:
        problem = f"{RANGE_LABELS['last' if ends['first'] else 'first']} is required."

    # A period of `for_each` that has a saga may still lack those of some keys, which a backfill starts.
    lists_keys = schedule.for_each and key_of(schedule) is None
    ids = sorted([*preview.started_saga_ids, *(preview.existing_saga_ids if lists_keys else ())])
    if preview.existing_saga_ids and not ids:
        problem = "Each period of this range has a saga already."
    if not ids:
        status = 400 if problem else 200
        return visit.render("backfill_range", status, schedule=schedule, error=problem, back=_back(visit))

    async def apply(reason: str) -> str:
        require_reviewed(visit, len(ids))
        await _queue(visit, request, reason)
        return _back(visit, queued=len(ids))

    values = {"schedule": schedule, "ids": ids, "existing": preview.existing_saga_ids, "lists_keys": lists_keys}
    return await confirm(visit, "backfill", apply, back=_back(visit), **values)


def _key(visit: Visit) -> str | None:
    return read_key(visit.query["key"]) if "key" in visit.query else None


async def _schedule(visit: Visit) -> ScheduleStatus:
    return await find_schedule(visit.api, visit.query.get("name", ""), _key(visit))


def _back(visit: Visit, **others: int) -> str:
    """Return the page of the key, or else the list of all functions."""
    query = {name: visit.query[name] for name in ("name", "key") if "key" in visit.query}
    return f"/schedules?{urlencode(query | others)}".rstrip("?")


def _request(schedule: ScheduleStatus, **fields: Any) -> RunScheduleRequest:
    return RunScheduleRequest(name=schedule.name, key=key_of(schedule), claimed_actor=ACTOR, **fields)


async def _preview(visit: Visit, request: RunScheduleRequest) -> tuple[RunScheduleResponse, str]:
    """Return what the request would queue, or else why it would be refused."""
    request.validate_only = True
    try:
        return await run_schedule(visit.api, request, *RANGE_LABELS.values()), ""
    except CoordinatorUnavailableError:
        raise
    except (CoordinatorError, CommandError) as error:
        return RunScheduleResponse(), describe_error(error)[1]


async def _queue(visit: Visit, request: RunScheduleRequest, reason: str) -> None:
    request.validate_only = False
    request.reason = reason
    await run_schedule(visit.api, request)
