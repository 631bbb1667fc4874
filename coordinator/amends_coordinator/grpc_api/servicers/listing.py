"""One page of `ListSagas`: what the request asks for, checked, and the sagas that answer it.

One page of `ListSagaDefinitions`: read in small pieces, because what is stored carries its descriptors.

Which sagas a participant serves: what `ListSagas` finds by a participant's name.

A step names its participant, or lets the input choose it, or leaves it to whoever serves its methods' services. The
first and the last are told by the definitions; what an input chose stands in the ledger, saga by saga.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import structlog
from google.protobuf.message import DecodeError

from amends.v1 import saga_service_pb2 as pb
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.grpc_api.mapping import STATES_BY_NUMBER, definition_message, saga_summary
from amends_coordinator.grpc_api.reflection.unreadable_payloads import show_as_bytes
from amends_coordinator.grpc_api.validation import NAME, VERSION, definition_page_token, saga_page_token
from amends_coordinator.ports.ledger import UnreadableDefinitionError
from amends_coordinator.ports.ledger.filters import SagaFilter, ServedBy, Span

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from amends.v1 import saga_pb2
    from amends.v1.saga_definition_pb2 import Call, SagaDefinition, Step
    from amends_coordinator.core.model.ids import DefinitionVersion, Instant, StepName
    from amends_coordinator.core.model.plan import StoredDefinition
    from amends_coordinator.core.model.states import SagaState
    from amends_coordinator.engine.registry.registry import Registry
    from amends_coordinator.grpc_api.known_definitions import KnownDefinitions
    from amends_coordinator.grpc_api.validation import Checks
    from amends_coordinator.ports.ledger import Ledger, StoredSaga
    from amends_coordinator.ports.ledger.filters import Position, ServedBy

    _Earliest = Literal["earliest_create_time", "earliest_update_time"]
    _Latest = Literal["latest_create_time", "latest_update_time"]

PIECE = 100
"""Sagas that are read at once: so many inputs are in memory."""

PAGE_LIMIT_BYTES = 1_048_576
"""A page that has grown to this ends early, so that it fits into what clients take by default (4 MiB)."""


_log: Any = structlog.get_logger("amends_coordinator.grpc_api.servicers.listing")


class Wanted(NamedTuple):
    """A checked request. `fingerprint` tells its filters from others."""

    filter: SagaFilter
    participant: str
    size: int
    before: Position | None
    fingerprint: str


def wanted(checks: Checks, request: pb.ListSagasRequest, *, now: Instant) -> Wanted:
    """What a request asks for; its faults are noted in `checks`."""
    name, version = request.definition_name, request.definition_version
    if name:
        checks.text("definition_name", name, NAME, example="order")
    if version:
        checks.text("definition_version", version, VERSION, example="0123456789abcdef")
        if not name:
            checks.fault("definition_version", "needs definition_name: a version is one of a definition")
    if request.participant:
        checks.text("participant", request.participant, NAME, example="payments")
    stalled_us = checks.stalled_us("stalled_for", request.stalled_for) if request.HasField("stalled_for") else None
    fingerprint = _fingerprint(request)
    return Wanted(
        filter=SagaFilter(
            states=_states(checks, request.states),
            definition_name=name,
            definition_version=version,
            labels=checks.labels("labels", request.labels),
            attention_required=request.attention_required,
            unproven=request.unproven,
            compensations_owed=request.compensations_owed,
            created=_span(checks, request, "earliest_create_time", "latest_create_time"),
            updated=_span(checks, request, "earliest_update_time", "latest_update_time"),
            stalled_since=None if stalled_us is None else Instant(now - stalled_us),
        ),
        participant=request.participant,
        size=checks.page_size("page_size", request.page_size),
        before=checks.saga_page_token("page_token", request.page_token, fingerprint),
        fingerprint=fingerprint,
    )


async def saga_page(
    ledger: Ledger, definitions: KnownDefinitions, asked: Wanted, served_by: ServedBy | None
) -> pb.ListSagasResponse:
    """Sagas, newest first. What can't be read is left out, and the page may be short; its token says whether it is the
    last.
    """
    chosen = replace(asked.filter, served_by=served_by)
    page = pb.ListSagasResponse()
    following, page_bytes, is_short = asked.before, 0, False
    while len(page.sagas) < asked.size and not is_short:
        limit = min(asked.size - len(page.sagas), PIECE)
        piece = await ledger.list_sagas(chosen, limit=limit, before=following)
        is_short = len(piece.sagas) < limit or piece.next is None
        following = piece.next
        for number, stored in enumerate(piece.sagas, start=1):
            done = piece.steps_done.get(stored.saga.id, frozenset())
            message = await _summary(stored, definitions, done)
            if message is not None:
                page.sagas.append(message)
                page_bytes += message.ByteSize()
            if page_bytes >= PAGE_LIMIT_BYTES:
                is_short = True
                following = piece.next if number == len(piece.sagas) else (stored.saga.created_time, stored.saga.id)
                break
    page.next_page_token = saga_page_token(following, asked.fingerprint)
    return page


async def _summary(
    stored: StoredSaga, definitions: KnownDefinitions, steps_done: frozenset[StepName]
) -> saga_pb2.Saga | None:
    try:
        definition = await definitions.of(stored)
    except UnreadableDefinitionError as error:
        _log.error("saga left out of a list", saga_id=stored.saga.id, error=str(error))
        return None
    return show_as_bytes(saga_summary(stored, definition, steps_done=steps_done), definition)


def _states(checks: Checks, numbers: Iterable[int]) -> frozenset[SagaState]:
    found: set[SagaState] = set()
    for index, number in enumerate(numbers):
        if number in STATES_BY_NUMBER:
            found.add(STATES_BY_NUMBER[number])
        else:
            checks.fault(f"states[{index}]", f"{number} is no state of a saga")
    return frozenset(found)


def _span(checks: Checks, request: pb.ListSagasRequest, earliest: _Earliest, latest: _Latest) -> Span:
    """The span between two fields; a side that isn't set is open."""
    span = Span(
        earliest=checks.instant(earliest, getattr(request, earliest)) if request.HasField(earliest) else None,
        latest=checks.instant(latest, getattr(request, latest)) if request.HasField(latest) else None,
    )
    if span.earliest is not None and span.latest is not None and span.earliest > span.latest:
        checks.fault(earliest, f"is later than {latest}, so it would let no saga through")
    return span


def _fingerprint(request: pb.ListSagasRequest) -> str:
    """Tells the filters of a request from others, whatever its page."""
    filters = pb.ListSagasRequest()
    filters.CopyFrom(request)
    filters.ClearField("page_size")
    filters.ClearField("page_token")
    del filters.states[:]
    filters.states.extend(sorted(set(request.states)))
    return hashlib.sha256(filters.SerializeToString(deterministic=True)).hexdigest()[:16]


DefinitionPosition: TypeAlias = "tuple[Instant, str, DefinitionVersion]"

DEFINITION_BATCH = 16
"""Definitions that are read at once: so many sets of descriptors are in memory."""


async def definition_page(
    ledger: Ledger, *, size: int, before: DefinitionPosition | None
) -> pb.ListSagaDefinitionsResponse:
    """Definitions, newest first; one whose bytes can't be read is left out and logged."""
    page = pb.ListSagaDefinitionsResponse()
    read_count, page_bytes = 0, 0
    async for stored, following in _newest_first(ledger, before):
        message = _without_descriptors(stored)
        if message is not None:
            page.definitions.append(message)
            page_bytes += message.ByteSize()
        read_count += 1
        if read_count == size or page_bytes >= PAGE_LIMIT_BYTES:
            page.next_page_token = definition_page_token(following)
            break
    return page


async def _newest_first(
    ledger: Ledger, before: DefinitionPosition | None
) -> AsyncIterator[tuple[StoredDefinition, DefinitionPosition | None]]:
    """Definitions, each with the place where the next one is looked for (None: it is the last)."""
    while True:
        piece = await ledger.list_definitions(limit=DEFINITION_BATCH, before=before)
        for index, stored in enumerate(piece.definitions, start=1):
            is_last = index == len(piece.definitions)
            yield stored, piece.next if is_last else (stored.created_time, stored.name, stored.version)
        before = piece.next
        if before is None:
            return


def _without_descriptors(stored: StoredDefinition) -> SagaDefinition | None:
    try:
        message = definition_message(stored)
    except UnreadableDefinitionError as error:
        _log.error("definition unreadable", definition=stored.name, version=stored.version, error=str(error))
        return None
    message.ClearField("descriptors")
    return message


class _Needs(NamedTuple):
    """Whom the steps of a definition need: participants by name, and services whoever serves them."""

    participants: frozenset[str]
    services: frozenset[str]


class ServedSagas:
    """What each registered definition needs. Definitions never change, so each is read once."""

    def __init__(self, *, ledger: Ledger, registry: Registry) -> None:
        self._ledger = ledger
        self._registry = registry
        self._needs: dict[tuple[str, DefinitionVersion], _Needs] = {}

    async def by(self, participant: str) -> ServedBy:
        """The sagas that a participant serves, one that isn't there just now included.

        Raises:
            LedgerUnavailableError: there are definitions that aren't known here, and the ledger can't be asked.
        """
        await self._learn()
        services = {
            service
            for announced in self._registry.participants()
            if announced.participant.name == participant
            for service in announced.participant.services
        }
        served = {
            key
            for key, needs in self._needs.items()
            if participant in needs.participants or not services.isdisjoint(needs.services)
        }
        names = {name for name, _ in served} - {name for name, _ in self._needs.keys() - served}
        versions = frozenset((name, version) for name, version in served if name not in names)
        return ServedBy(participant=participant, names=frozenset(names), versions=versions)

    async def _learn(self) -> None:
        """Read the definitions that were registered since: the newest ones, up to those that are known."""
        before = None
        while True:
            page = await self._ledger.list_definitions(limit=DEFINITION_BATCH, before=before)
            fresh = [stored for stored in page.definitions if (stored.name, stored.version) not in self._needs]
            self._needs |= {(stored.name, stored.version): _needs(stored) for stored in fresh}
            before = page.next
            if before is None or not fresh:
                return


def _needs(stored: StoredDefinition) -> _Needs:
    try:
        definition = SagaDefinition.FromString(stored.content)
    except DecodeError as error:
        _log.error("definition unreadable", definition=stored.name, version=stored.version, error=str(error))
        return _Needs(frozenset(), frozenset())
    steps = (*definition.steps, *definition.on_compensated)
    anybodys = [step for step in steps if not step.participant and not step.participant_input]
    return _Needs(
        participants=frozenset(step.participant for step in steps if step.participant),
        services=frozenset(call.method.partition("/")[0] for step in anybodys for call in _calls(step)),
    )


def _calls(step: Step) -> Iterable[Call]:
    return (call for call in (step.action, step.compensation, step.lookup) if call.method)
