"""Browser defences: Host and Origin checks, CSRF tokens, response headers and sign-in sessions.

The cookie holds only a random id. Bearer tokens stay in this process's memory, so signing out revokes the cookie.

The Host header must be loopback or match the public URL, which defeats DNS rebinding. A forged request lacks the token
that every form has, fails the Origin check, and gets no SameSite cookie. Templates escape all text, and the content
security policy forbids inline scripts and styles, other origins and framing.
"""

import hmac
import re
import secrets
from collections.abc import MutableMapping

from cachetools import TTLCache
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from amends.cli.console.config import Config
from amends.v1.operator_service_pb2 import GetCallerResponse

SESSION_LIFETIME_S = 12 * 3_600
MAX_SESSIONS = 10_000
LOOPBACK_HOST = re.compile(r"(localhost|127(\.\d{1,3}){3}|\[::1\])(:\d+)?")
HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


class SecurityMiddleware:
    """Rejects unknown hosts (DNS rebinding) and cross-origin requests, and adds the security headers."""

    def __init__(self, app: ASGIApp, config: Config) -> None:
        self._app = app
        self._origin = config.origin

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                caching = "no-cache" if scope["path"].startswith("/static/") else "no-store"
                MutableHeaders(scope=message).update({**HEADERS, "cache-control": caching})
            await send(message)

        headers = Headers(scope=scope)
        app = self._app
        host = headers.get("host", "").lower()
        if not LOOPBACK_HOST.fullmatch(host) and not self._origin.endswith(f"://{host}"):
            app = PlainTextResponse("Unknown Host header. Start the console with --public-url to allow it.", 400)
        elif headers.get("origin") not in (None, self._origin or f"http://{host}"):
            app = PlainTextResponse("Cross-origin requests are not allowed.", 403)
        await app(scope, receive, send_with_headers)


class Sessions:
    """Maps cookies to bearer tokens. A browser that has not signed in has a cookie too, for its CSRF token."""

    def __init__(self, config: Config) -> None:
        self.tokens: MutableMapping[str, str] = TTLCache[str, str](MAX_SESSIONS, SESSION_LIFETIME_S)
        self.callers: MutableMapping[str, GetCallerResponse] = TTLCache[str, GetCallerResponse](
            MAX_SESSIONS, SESSION_LIFETIME_S
        )
        """Who each session was, when the coordinator was last asked."""
        self._key = secrets.token_bytes(32)
        self._https = config.https
        # Browsers share cookies between the ports of a host.
        self._cookie = "__Host-amends" if config.https else f"amends-{config.port}"

    def id_of(self, request: Request) -> str:
        return request.cookies.get(self._cookie, "")

    def end(self, session_id: str) -> None:
        self.tokens.pop(session_id, None)
        self.callers.pop(session_id, None)

    def csrf_token(self, session_id: str) -> str:
        return hmac.digest(self._key, session_id.encode(), "sha256").hex()

    def is_csrf_token(self, session_id: str, text: str) -> bool:
        return hmac.compare_digest(self.csrf_token(session_id).encode(), text.encode())

    def set_cookie(self, response: Response, session_id: str) -> None:
        response.set_cookie(self._cookie, session_id, httponly=True, secure=self._https, samesite="lax")
