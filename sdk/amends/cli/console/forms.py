"""The confirmation form that precedes every command, and error messages for the browser."""

import re
from collections.abc import Awaitable, Callable

from grpc import StatusCode
from starlette.exceptions import HTTPException
from starlette.responses import Response

from amends._client.connection.handshake import UPGRADE_NODES
from amends.cli.console.visit import Visit
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_timeout
from amends.errors import CoordinatorError, CoordinatorUnavailableError, NotACoordinatorError
from amends.v1.operator_service_pb2 import RetryDeadLetterRequest

ACTOR = "console"
MAX_REASON_BYTES = 512
_STATUSES = {
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.NOT_FOUND: 404,
    StatusCode.ALREADY_EXISTS: 409,
    StatusCode.FAILED_PRECONDITION: 409,
}


def describe_error(error: HTTPException | CoordinatorError | CommandError) -> tuple[int, str]:
    """Return the HTTP status and the message for an error."""
    if isinstance(error, HTTPException):
        return error.status_code, error.detail
    if isinstance(error, CommandError):
        return 400, re.sub(r"^(Invalid )?--", r"\1", str(error))  # form fields are named after the CLI's options
    if isinstance(error, NotACoordinatorError):
        return 502, f"{error.message}. {UPGRADE_NODES}"
    status = 503 if isinstance(error, CoordinatorUnavailableError) else _STATUSES.get(error.status_code, 502)
    return status, f"{error.message} ({error.reason})"


def retry_request(visit: Visit, reason: str, letter_id: str = "") -> RetryDeadLetterRequest:
    """Read the form of a single or a bulk retry."""
    timeout = read_timeout(visit.form.get("timeout", "").strip() or None)
    return RetryDeadLetterRequest(
        dead_letter_id=letter_id, reason=reason, forced="force" in visit.form, timeout=timeout, claimed_actor=ACTOR
    )


def read_rate(visit: Visit) -> float:
    try:
        return float(visit.form.get("rate", ""))
    except ValueError as error:
        raise CommandError("The rate must be a positive number.") from error


def shown_until(visit: Visit) -> int:
    """Return the time of the newest item that a bulk form showed, in nanoseconds."""
    text = visit.form.get("until", "")
    if not (text.isdecimal() and len(text) < 20):
        raise CommandError("The form is incomplete. Reload it and try again.")
    return int(text)


def require_reviewed(visit: Visit, total: int) -> None:
    """Refuse a bulk form unless it showed this count. See the macro `ui.reviewed_count` for its fields."""
    if not total:
        raise CommandError("Nothing is selected, so nothing was started.")
    if not was_reviewed(visit, total):
        raise CommandError(f"The number of matches has changed to {total:,}. Review them, and confirm the new count.")


def was_reviewed(visit: Visit, total: int) -> bool:
    return str(total) in (visit.form.get("total"), visit.form.get("reviewed"))


async def confirm(
    visit: Visit, template: str, apply: Callable[[str], Awaitable[str | None]], *, back: str, **values: object
) -> Response:
    """Show a form, or pass its reason to `apply`. An error shows the form again with what the user typed.

    `apply` returns the next page's URL, or None for `back`.
    """
    status = 200
    message = ""
    if visit.submitted:
        reason = visit.form.get("reason", "").strip()
        try:
            size = len(reason.encode())
            if not 0 < size <= MAX_REASON_BYTES:
                raise CommandError(f"Give a reason of 1 to {MAX_REASON_BYTES} bytes in UTF-8. This one has {size}.")
            return visit.redirect(await apply(reason) or back)
        except (CoordinatorError, CommandError) as error:
            status, message = describe_error(error)
            if status == 503:
                message += ". The command may have taken effect; check before you repeat it."
    return visit.render(f"forms/{template}", status, error=message, back=back, **values)
