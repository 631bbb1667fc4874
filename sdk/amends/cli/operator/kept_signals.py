"""Shows, redirects and discards the signals that were sent to a key, and that no saga has stored."""

from copy import deepcopy
from datetime import UTC, datetime

from amends._text.formats import cut, micros
from amends._text.inputs import clean
from amends.cli.operator.bulk import PAGE_SIZE, RateLimitedRun
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_key, set_time
from amends.errors import CoordinatorError
from amends.v1.operator_service_pb2 import (
    DiscardKeptSignalRequest,
    KeptSignal,
    ListKeptSignalsRequest,
    RedirectKeptSignalRequest,
)

FILTERS = ("definition", "signal", "key", "until")
GONE = "There is no such kept signal. A saga may have stored it, or the audit log shows who has removed it."


def kept_filters(
    *, definition: str | None = None, signal: str | None = None, key: str | None = None, until: str | None = None
) -> ListKeptSignalsRequest:
    """Build a request from what an operator has typed for `FILTERS`."""
    request = ListKeptSignalsRequest(definition_name=clean(definition or ""), step=clean(signal or ""))
    if key is not None:
        request.key = read_key(key)
    if until:
        set_time(request.latest_create_time, "--until", until, datetime.now(UTC))
    return request


def kept_status(signal: KeptSignal) -> str:
    if signal.refusal_reason == "SIGNAL_KEY_IN_USE":
        return f"too late for saga {cut(signal.saga_id)}, and another saga has tried to use its key"
    if signal.refusal_reason:
        return f"refused by saga {cut(signal.saga_id)} ({signal.refusal_reason})"
    return f"on its way to saga {cut(signal.saga_id)}" if signal.saga_id else "unclaimed"


async def redirect_signal(api: Connection, request: RedirectKeptSignalRequest) -> str:
    """Return the saga that has stored the signal, or "" if the signal waits for a saga to claim its new key."""
    response = await api.call(api.operator.RedirectKeptSignal, request)
    if not response.redirected:
        raise CommandError(GONE)
    if response.kept_signal.refusal_reason:
        raise CommandError(f"The signal was {kept_status(response.kept_signal)}, so it stays as it was.")
    return request.saga_id or response.saga_id


async def discard_signal(api: Connection, request: DiscardKeptSignalRequest) -> None:
    if not (await api.call(api.operator.DiscardKeptSignal, request)).discarded:
        raise CommandError(GONE)


class BulkDiscard(RateLimitedRun):
    """Discards many kept signals: call `select`, then `apply`. Its list has their ids in place of saga ids.

    Attributes:
        newest_us: When the newest selected signal arrived.
    """

    def __init__(self, api: Connection, command: DiscardKeptSignalRequest, *, rate_per_s: float) -> None:
        super().__init__(api, rate_per_s=rate_per_s)
        self._command = command
        self.newest_us = 0

    async def select(self, filters: ListKeptSignalsRequest) -> None:
        request = deepcopy(filters)
        request.page_size = PAGE_SIZE
        async for page in self._api.pages(self._api.operator.ListKeptSignals, request):
            for signal in page.kept_signals:
                self._saga_ids.append(signal.kept_signal_id)
                self.newest_us = micros(signal.create_time)
        self.progress.total = len(self._saga_ids)

    async def _apply_to(self, saga_id: str) -> None:
        request = deepcopy(self._command)
        request.kept_signal_id = saga_id
        await self._wait_for_turn()
        result = await self._call_for_saga(self._api.operator.DiscardKeptSignal, request)

        if isinstance(result, CoordinatorError):
            self.progress.refused[saga_id] = result
        elif result.discarded:
            self.progress.applied += 1
        else:
            self.progress.skipped += 1
