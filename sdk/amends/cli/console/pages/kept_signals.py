"""Lists, redirects and discards the signals that were sent to a key, and that no saga has stored."""

from collections.abc import Awaitable, Callable

from starlette.responses import Response

from amends.cli.console.forms import ACTOR, confirm, describe_error, read_rate, require_reviewed
from amends.cli.console.visit import Visit
from amends.cli.operator.bulk import DEFAULT_RATE_PER_S, Job
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_key
from amends.cli.operator.kept_signals import FILTERS, GONE, BulkDiscard, discard_signal, kept_filters, redirect_signal
from amends.cli.operator.payloads import SagaEncoder
from amends.errors import InvalidRequestError
from amends.v1.operator_service_pb2 import (
    DiscardKeptSignalRequest,
    ListKeptSignalsRequest,
    ListKeptSignalsResponse,
    RedirectKeptSignalRequest,
)


async def signal_list(visit: Visit) -> Response:
    if not all(value.strip() for _, value in visit.query.multi_items()):  # The form also sends its empty fields.
        return visit.redirect(visit.url(**{name: value.strip() for name, value in visit.query.items()}))

    try:
        page = await _page(visit)
    except (CommandError, InvalidRequestError) as error:
        _, message = describe_error(error)
        return visit.render("signals", 400, page=ListKeptSignalsResponse(), error=message)
    encoder = SagaEncoder(visit.api)
    payloads = [await encoder.kept_signal_text(signal) for signal in page.kept_signals]
    return visit.render("signals", page=page, payloads=payloads, error="")


async def redirect(visit: Visit) -> Response:
    async def apply(reason: str) -> str:
        key = visit.form.get("key", "").strip()
        request = RedirectKeptSignalRequest(
            kept_signal_id=visit.query.get("id", ""),
            key=key and read_key(key),
            saga_id=visit.form.get("saga_id", "").strip(),
            reason=reason,
            claimed_actor=ACTOR,
        )
        holder = await redirect_signal(visit.api, request)
        return visit.url("/signals", id="", taken_by=holder)

    return await _confirm(visit, "Redirect", apply)


async def discard(visit: Visit) -> Response:
    async def apply(reason: str) -> None:
        request = DiscardKeptSignalRequest(kept_signal_id=visit.query.get("id", ""), reason=reason, claimed_actor=ACTOR)
        await discard_signal(visit.api, request)

    return await _confirm(visit, "Discard", apply)


async def discard_matching(visit: Visit) -> Response:
    if unknown := visit.query.keys() - FILTERS:  # Ignoring a misspelled filter would discard more signals.
        raise CommandError(f"Unknown filter {min(unknown)!r}.")
    filters = _filters(visit)
    # The form sends back the time of the newest signal that it counted, so those that have arrived since then stay.
    if (until := visit.form.get("until", "")).isdecimal():
        filters.latest_create_time.FromMicroseconds(int(until[:16]))

    command = DiscardKeptSignalRequest(claimed_actor=ACTOR)
    run = BulkDiscard(visit.api, command, rate_per_s=read_rate(visit) if visit.submitted else DEFAULT_RATE_PER_S)
    await run.select(filters)

    async def apply(reason: str) -> str:
        require_reviewed(visit, run.progress.total)
        command.reason = reason  # `run` holds this message, and copies it for each signal.
        return visit.backend.add_job(Job(run, verb="discard", reason=reason))

    values = {"total": run.progress.total, "until": run.newest_us, "rate": DEFAULT_RATE_PER_S}
    return await confirm(visit, "discard_matching", apply, back=visit.url("/signals"), **values)


def _filters(visit: Visit) -> ListKeptSignalsRequest:
    return kept_filters(**{name: visit.query.get(name) for name in FILTERS})


async def _page(visit: Visit) -> ListKeptSignalsResponse:
    request = _filters(visit)
    request.page_token = visit.query.get("page", "")
    return await visit.api.call(visit.api.operator.ListKeptSignals, request)


async def _confirm(visit: Visit, verb: str, apply: Callable[[str], Awaitable[str | None]]) -> Response:
    """A form's link has the token of its list's page, which still has the signal, because new ones come last."""
    signals = {signal.kept_signal_id: signal for signal in (await _page(visit)).kept_signals}
    signal = signals.get(visit.query.get("id", ""))
    back = visit.url("/signals", id="")
    return await confirm(visit, "kept_signal", apply, back=back, verb=verb, signal=signal, gone=GONE)
