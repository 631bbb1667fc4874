"""Routes requests to pages, after the CSRF check and sign-in, and turns errors into pages."""

import re
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from urllib.parse import urlencode

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from amends._client.connection.credentials import Credentials
from amends.cli.console.forms import describe_error
from amends.cli.console.pages import (
    aborts,
    commands,
    dead_letters,
    holds,
    kept_signals,
    overview,
    registry,
    reruns,
    retries,
    sagas,
    schedules,
)
from amends.cli.console.security import SecurityMiddleware
from amends.cli.console.visit import Backend, Visit
from amends.cli.operator.errors import CommandError
from amends.errors import CoordinatorError, CredentialsError

type Page = Callable[[Visit], Awaitable[Response]]
LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]*")

VIEWS: dict[str, Page] = {
    "/": overview.overview,
    "/sagas": sagas.saga_list,
    "/sagas/{id}": sagas.saga_detail,
    "/dead-letters": dead_letters.dead_letter_list,
    "/jobs/{id}": dead_letters.job_progress,
    "/signals": kept_signals.signal_list,
    "/schedules": schedules.schedule_list,
    "/holds": holds.hold_list,
    "/definitions": registry.definitions,
    "/definitions/{name}": registry.definition,
    "/participants": registry.participants,
    "/nodes": registry.nodes,
    "/audit": registry.audit_log,
}
COMMANDS: dict[str, Page] = {
    "/sagas/{id}/abort": commands.abort,
    "/sagas/{id}/mark-checked": commands.mark_checked,
    "/sagas/{id}/signal": commands.signal,
    "/sagas/{id}/retry": commands.retry,
    "/sagas/{id}/resolve": commands.resolve,
    "/sagas/{id}/rerun": reruns.rerun_one,
    "/sagas/{id}/retry-saga": retries.retry_one,
    "/retries/new": retries.retry_matching,
    "/aborts/new": aborts.abort_matching,
    "/reruns/new": reruns.rerun_matching,
    "/dead-letters/retry": partial(dead_letters.bulk, verb="retry"),
    "/dead-letters/resolve": partial(dead_letters.bulk, verb="resolve"),
    "/jobs/{id}/stop": dead_letters.stop_job,
    "/signals/redirect": kept_signals.redirect,
    "/signals/discard": kept_signals.discard,
    "/signals/discard-matching": kept_signals.discard_matching,
    "/schedules/pause": schedules.pause,
    "/schedules/resume": schedules.resume,
    "/schedules/run": schedules.run,
    "/schedules/backfill": schedules.backfill,
    "/schedules/delete": schedules.delete,
    "/holds/new": holds.create,
    "/holds/release": holds.release,
}
_JOB_PAGES = (dead_letters.job_progress, dead_letters.stop_job)


def create_app(backend: Backend) -> ASGIApp:
    def route(path: str, page: Page, *methods: str) -> Route:
        return Route(path, partial(_respond, backend, page), methods=list(methods))

    routes = [
        *(route(path, partial(_signed_in, page), "GET") for path, page in VIEWS.items()),
        *(route(path, partial(_signed_in, page, acts=True), "GET", "POST") for path, page in COMMANDS.items()),
        route("/sign-in", _sign_in, "GET", "POST"),
        route("/sign-out", _sign_out, "POST"),
        Mount("/static", StaticFiles(packages=[("amends.cli.console", "static")])),
        route("/{path:path}", partial(_signed_in, _not_found), "GET"),
    ]
    return SecurityMiddleware(Starlette(routes=routes), backend.config)


async def _respond(backend: Backend, page: Page, request: Request) -> Response:
    visit = Visit(backend, request)
    try:
        if visit.submitted:
            await visit.read_form()
        response = await page(visit)
    except (HTTPException, CoordinatorError, CommandError) as error:
        status, message = describe_error(error)
        title = "Coordinator unavailable" if status == 503 else HTTPStatus(status).phrase.capitalize()
        if isinstance(error, CoordinatorError) and error.reason == "LEDGER_UNAVAILABLE":
            title = "Ledger unavailable"
        response = visit.render("error", status, title=title, message=message, code=status)

    if visit.session_id != backend.sessions.id_of(request):
        backend.sessions.set_cookie(response, visit.session_id)
    return response


async def _signed_in(page: Page, visit: Visit, *, acts: bool = False) -> Response:
    # A bulk run lives in this process, and outlasts a restart of the coordinator. So its Stop must work without one.
    if page in _JOB_PAGES and await visit.resume():
        return await page(visit)

    if "token" in visit.form:
        await _start_session(visit)
    elif not await visit.authenticate(visit.backend.sessions.tokens.get(visit.session_id, "")):
        if "reason" in visit.form:  # A redirect would lose the text. The error page keeps it, and asks for a token.
            raise HTTPException(401, "Your sign-in has expired.")
        return visit.redirect(f"/sign-in?{urlencode({'next': visit.url()})}")

    if acts and visit.api is visit.backend.reader:
        raise HTTPException(503, "No coordinator answers, so the console can only read the ledger.")
    if acts and not visit.may_act:
        raise HTTPException(403, f"{visit.caller.name} needs the operator role to do this.")
    return await page(visit)


async def _sign_in(visit: Visit) -> Response:
    if not visit.submitted:
        return visit.render("sign_in", error="")

    try:
        await _start_session(visit)
    except HTTPException as error:
        return visit.render("sign_in", error.status_code, error=error.detail)
    target = visit.query.get("next", "")
    return visit.redirect(target if LOCAL_PATH.fullmatch(target) else "/")


async def _start_session(visit: Visit) -> None:
    """Sign in with the form's token."""
    token = visit.form.get("token", "")
    try:
        Credentials(token=token)  # checks that the token is a valid header value
    except CredentialsError as error:
        raise HTTPException(401, f"The console cannot send this token: {error}.") from error
    if not await visit.authenticate(token):
        raise HTTPException(401, "The coordinator did not accept this token. It may have expired.")

    sessions = visit.backend.sessions
    sessions.end(visit.session_id)
    visit.session_id = secrets.token_urlsafe(32)  # a new id prevents session fixation
    sessions.tokens[visit.session_id] = token


async def _sign_out(visit: Visit) -> Response:
    visit.backend.sessions.end(visit.session_id)
    return visit.redirect("/sign-in")


async def _not_found(_: Visit) -> Response:
    raise HTTPException(404, "The console has no such page.")
