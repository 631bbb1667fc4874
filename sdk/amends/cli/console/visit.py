"""The console's shared state, and the context of one request."""

import asyncio
import secrets
from contextlib import suppress
from contextvars import ContextVar
from urllib.parse import urlencode

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from amends._client.connection.credentials import Credentials
from amends.cli.console.config import Config
from amends.cli.console.rendering import environment
from amends.cli.console.security import Sessions
from amends.cli.operator.bulk import Job
from amends.cli.operator.connection import Connection
from amends.errors import CoordinatorError, CoordinatorUnavailableError, UnauthenticatedError
from amends.v1.operator_service_pb2 import GetCallerRequest, GetCallerResponse

MAX_FORM_BYTES = 4 << 20
KEPT_JOBS = 20
RESUME_TIMEOUT_S = 1.0
_token: ContextVar[str] = ContextVar("console_token")
"""The signed-in user's token. Each request has its own task, and a bulk job inherits the value from its request."""


class Backend:
    """What all requests share. The connections use the process's TLS files, but never its token."""

    def __init__(self, config: Config) -> None:
        def connect(token: object, *, reveal: bool = False) -> Connection:
            options = {**config.credentials, "token": token, "token_file": "", "reveal": reveal}
            return Connection(config.coordinator, Credentials.from_env(**options))

        self.config = config
        self.sessions = Sessions(config)
        self.templates = environment()
        self.anonymous = connect("")
        self.as_user = connect(_token.get)
        self.anonymous_unmasked = connect("", reveal=True)
        self.as_user_unmasked = connect(_token.get, reveal=True)
        self.reader = Connection(config.reader) if config.reader else None
        self.jobs: dict[str, Job] = {}

    def add_job(self, job: Job) -> str:
        """Keep a job, forget the oldest finished ones, and return the path of its page."""
        finished_ids = [job_id for job_id, kept in self.jobs.items() if kept.state != "RUNNING"]
        for job_id in finished_ids[:-KEPT_JOBS]:
            del self.jobs[job_id]
        new_id = secrets.token_hex(8)
        self.jobs[new_id] = job
        return f"/jobs/{new_id}"

    async def aclose(self) -> None:
        for job in list(self.jobs.values()):
            await job.stop()
        connections = (self.anonymous, self.anonymous_unmasked, self.as_user, self.as_user_unmasked, self.reader)
        for connection in filter(None, connections):
            await connection.close()


class Visit:
    """One request, with its user and a connection that acts as that user."""

    def __init__(self, backend: Backend, request: Request) -> None:
        self.backend = backend
        self.request = request
        self.api = backend.anonymous
        self.query = request.query_params
        self.form = QueryParams()
        self.submitted = request.method == "POST"
        self.session_id = backend.sessions.id_of(request) or secrets.token_urlsafe(32)
        self.caller = GetCallerResponse()

    @property
    def may_act(self) -> bool:
        """Whether to offer commands. The coordinator authorizes each one again."""
        return "operator" in self.caller.roles

    @property
    def unmasked(self) -> Connection:
        """A connection like `api` that asks for sensitive fields."""
        return self.backend.as_user_unmasked if self.caller.authenticated else self.backend.anonymous_unmasked

    async def read_form(self) -> None:
        """Read a URL-encoded body and check its CSRF token."""
        body = bytearray()
        async for chunk in self.request.stream():
            body += chunk
            if len(body) > MAX_FORM_BYTES:
                raise HTTPException(413, "The form is larger than 4 MiB. Use the command line for this payload.")
        form = QueryParams(bytes(body))
        if not self.backend.sessions.is_csrf_token(self.session_id, form.get("csrf", "")):
            raise HTTPException(403, "The form has expired or came from another site. Reload it and try again.")
        self.form = form  # Error pages show these fields again, so they must not be forged ones.

    async def authenticate(self, token: str) -> bool:
        """Ask the coordinator who holds the token. Return False if the user must sign in."""
        callers = self.backend.sessions.callers
        self._use(token)
        try:
            caller = await self.api.call(self.api.operator.GetCaller, GetCallerRequest())
        except UnauthenticatedError:
            callers.pop(self.session_id, None)
            return False
        except CoordinatorUnavailableError:
            if self.backend.reader is None:
                raise
            # While no coordinator answers, a read-only server shows the ledger.
            self.api = self.backend.reader
            caller = GetCallerResponse(roles=["viewer"])

        if caller.authenticated and not token:
            return False  # this is the identity of the console's certificate, which visitors must not borrow
        if not caller.authenticated and self.backend.config.requires_sign_in:
            raise HTTPException(403, "A shared console needs a coordinator with authentication, or --insecure.")
        if not {"viewer", "operator"}.intersection(caller.roles):
            self.backend.sessions.end(self.session_id)
            raise HTTPException(403, f"{caller.name} needs the viewer or operator role to use the console.")

        self.caller = caller
        if self.api is not self.backend.reader:
            callers[self.session_id] = caller
        return True

    async def resume(self) -> bool:
        """Return whether the session is an operator's. If no coordinator answers in time, its last answer holds."""
        sessions = self.backend.sessions
        token = sessions.tokens.get(self.session_id, "")
        with suppress(TimeoutError, CoordinatorError):
            async with asyncio.timeout(RESUME_TIMEOUT_S):
                if not await self.authenticate(token):
                    return False

        caller = sessions.callers.get(self.session_id)
        if caller is None or "operator" not in caller.roles:
            return False
        self._use(token)
        self.caller = caller
        return True

    def _use(self, token: str) -> None:
        _token.set(token)
        self.api = self.backend.as_user if token else self.backend.anonymous

    def url(self, path: str = "", **changes: str) -> str:
        """Return a URL with this request's query. An empty value removes a parameter."""
        pairs = [(name, value) for name, value in self.query.multi_items() if name not in changes]
        pairs += changes.items()
        query = urlencode([(name, value) for name, value in pairs if value])
        return f"{path or self.request.url.path}?{query}".rstrip("?")

    def render(self, template: str, status: int = 200, **values: object) -> Response:
        page = self.backend.templates.get_template(f"{template}.html")
        csrf = self.backend.sessions.csrf_token(self.session_id)
        return HTMLResponse(page.render(values, visit=self, csrf=csrf), status)

    def redirect(self, url: str) -> Response:
        if "hx-request" in self.request.headers:
            return Response(headers={"hx-redirect": url})
        return RedirectResponse(url, 303)
