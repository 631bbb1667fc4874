"""Searches for sagas and audit entries. The coordinator bounds the work of a request, so a search may take several."""

import re
from contextlib import suppress
from copy import copy
from urllib.parse import urlencode

from amends._protocol.metadata import SAGA_ID
from amends._text.formats import cut, shown_key
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_key
from amends.errors import InvalidRequestError, SagaNotFoundError
from amends.v1.operator_service_pb2 import (
    AuditEntry,
    ListAuditEntriesRequest,
    ListAuditEntriesResponse,
    ListKeptSignalsRequest,
)
from amends.v1.saga_service_pb2 import ListSagasRequest, ListSagasResponse

MAX_REQUESTS = 16
"""Each request passes over some 7,000 sagas that do not match."""
AUDIT_SCAN_SIZE = 500
"""How many audit entries one request of a search reads."""


async def key_path(api: Connection, text: str) -> str:
    """Return the page of the sagas or the kept signals that have this text as their key, or "" if there are none."""
    try:
        key = read_key(text)
        sagas = (await api.call(api.sagas.ListSagas, ListSagasRequest(signal_key=key, page_size=2))).sagas
    except CommandError, InvalidRequestError:  # No key can have this text.
        return ""

    query = urlencode({"key": shown_key(key)})
    if sagas:
        path = f"/sagas/{sagas[0].saga_id}" if len(sagas) == 1 else f"/sagas?{query}"
    elif (await api.call(api.operator.ListKeptSignals, ListKeptSignalsRequest(key=key, page_size=1))).kept_signals:
        path = f"/signals?{query}"
    else:
        return ""

    # A saga must stay reachable by its id, even if other sagas use that text as their key.
    with suppress(SagaNotFoundError, InvalidRequestError):
        if all(saga.saga_id != key for saga in sagas):
            path = f"/sagas/{(await api.get(key, is_basic=True)).saga_id}"
    return path


def search_path(text: str) -> str:
    """Return the page for a text of the search box that is no key."""
    parts = text.split("/")
    if "=" in parts[0]:
        return f"/sagas?{urlencode({'label': text})}"

    # A dead letter's id works too, and so does an idempotency key, which may begin with the ledger's name.
    is_named_key = len(parts) == 4 and not parts[-1].isdecimal()
    saga_id = parts[1 if is_named_key else 0]
    check_saga_id(saga_id)
    return f"/sagas/{saga_id}"


def check_saga_id(text: str) -> None:
    """Refuse text that cannot be a saga id. The coordinator's error would show a regular expression."""
    if not SAGA_ID.fullmatch(text):
        raise CommandError(f"{cut(text)!r} is not a saga id. To find sagas by a label, search for key=value.")


async def find_sagas(api: Connection, request: ListSagasRequest) -> ListSagasResponse:
    """List one page. A search for stalled or failing sagas goes on past the many that only wait."""
    page = await api.call(api.sagas.ListSagas, request)
    rest = copy(request)
    for _ in range(MAX_REQUESTS - 1):
        rest.page_token = page.next_page_token
        rest.page_size = request.page_size - len(page.sagas)
        if not (rest.page_token and rest.page_size and (request.HasField("stalled_for") or request.failing_method)):
            break

        more = await api.call(api.sagas.ListSagas, rest)
        page.sagas.extend(more.sagas)
        page.next_page_token = more.next_page_token
    return page


async def find_audit_entries(api: Connection, request: ListAuditEntriesRequest, text: str) -> ListAuditEntriesResponse:
    """List one page of the entries that contain every word of the text. The API has no such filter."""
    words = [_searchable(word) for word in text.split()]
    if words:
        request.page_size = AUDIT_SCAN_SIZE

    found: list[AuditEntry] = []
    for _ in range(MAX_REQUESTS):
        page = await api.call(api.operator.ListAuditEntries, request)
        found += (entry for entry in page.audit_entries if _has_words(entry, words))
        request.page_token = page.next_page_token
        if not (words and request.page_token and len(found) < AUDIT_SCAN_SIZE):
            break
    return ListAuditEntriesResponse(audit_entries=found, next_page_token=request.page_token)


def _has_words(entry: AuditEntry, words: list[str]) -> bool:
    """Each word must begin a word of the entry, so "hold" finds "PlaceHold", and "ada" does not find "Canada"."""
    verb_parts = re.sub(r"(?=[A-Z])", " ", entry.verb)
    subject = entry.dead_letter_id or entry.saga_id
    fields = (entry.verb, verb_parts, subject, entry.actor, entry.claimed_actor, entry.reason, entry.details_json)
    text = _searchable(" ".join(fields))
    return all(word in text for word in words)


def _searchable(text: str) -> str:
    """Put a space before each word, and drop the punctuation. Then "undone-by-hand" equals "UNDONE_BY_HAND"."""
    return re.sub(r"[\W_]+", " ", f" {text.casefold()}").rstrip()
