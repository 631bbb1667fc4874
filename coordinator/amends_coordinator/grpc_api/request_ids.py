"""Finds the request ids by which a service would drop the calls that a rewind repeats.

A step charges with `idempotency_key=order_id`, and a rewind refunds that. The bank would answer the second charge with
its stored response, and the order would ship unpaid. A barrier does not help, because its handler gets the same id.
"""

import re
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import NamedTuple, cast
from uuid import UUID

from google.protobuf.message import Message

from amends._protocol.keys import function_uuid, key_uuid
from amends_coordinator.core import guards
from amends_coordinator.core.model.commands import CommandRefusedError, FindRequestIds, RequestIds
from amends_coordinator.core.model.growing_saga import LAUNCH, SERIES_PATCH, FunctionPlan
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.saga import Intent, Saga, idempotency_key
from amends_coordinator.core.model.states import ACTION, Direction, StepKind
from amends_coordinator.core.operations.saga_retries import repeated_children
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.protobuf.fields import field_values
from amends_coordinator.definitions.validation.outcomes import is_request_id
from amends_coordinator.grpc_api.dependencies import ApiDependencies

_UUID5 = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}")

_SPARE_UUID_COUNT = 100
"""A function's UUIDs are recognised up to one for each step, and this many more. A later one needs `forced`."""


class _SentId(NamedTuple):
    step: StepName
    field: str
    value: str


async def request_id_finder(
    api: ApiDependencies, loaded: Saga, definition: CompiledDefinition, from_steps: Sequence[StepName] = ()
) -> FindRequestIds:
    """Read the children that a retry would repeat, and return the function that its command needs."""
    of_children: list[_SentId] = []
    with suppress(CommandRefusedError):  # The command itself reports a step that has not begun.
        for action in repeated_children(loaded, from_steps):
            of_children += await _ids_of_child(api, loaded, action, is_undone=False)

    def find(saga: Saga, undone: list[Intent], repeated: Set[StepName]) -> RequestIds:
        sent = [found for action in undone for found in _ids_of_call(api, definition, saga, action)]
        sent += (found for found in of_children if found.step in repeated)
        numbers = _renewable_uuids(saga, repeated) if sent else {}

        fixed: dict[StepName, str] = {}
        renewed: list[int] = []
        for step, field, value in sent:
            if number := max((numbers.get(uuid, 0) for uuid in _uuids_in(value)), default=0):
                renewed.append(number)
            else:
                fixed.setdefault(step, field)
        return RequestIds(tuple(fixed.items()), min(renewed, default=0))

    return find


async def _ids_of_child(api: ApiDependencies, parent: Saga, call: Intent, *, is_undone: bool) -> list[_SentId]:
    """Return the ids of the work that a child has undone, or that an ancestor's compensation undoes.

    The next child has another saga id, so this leaves out the ids that come from that or from its `saga.uuid()`.
    """
    stored = await api.ledger.load(call.child_id) if call.child_id else None
    if stored is None:
        return []

    child = stored.saga
    definition = await api.definitions.of(stored)
    is_undone = is_undone or parent.plan.by_name[call.step].compensation is not None
    sent: list[_SentId] = []
    for action in (intent for intent in child.intents if intent.direction is ACTION):
        if action.is_child:
            sent += await _ids_of_child(api, child, action, is_undone=is_undone)
        elif child.intent(action.step, Direction.COMPENSATION) or (is_undone and _has_written(child, action)):
            sent += _ids_of_call(api, definition, child, action)

    own_uuids = _function_uuids(child) if sent else {}
    kept = (found for found in sent if child.id not in found.value and _uuids_in(found.value).isdisjoint(own_uuids))
    return [found._replace(step=call.step) for found in kept]


def _has_written(saga: Saga, action: Intent) -> bool:
    is_write = action.step != LAUNCH and saga.plan.by_name[action.step].kind is not StepKind.READ_ONLY
    return is_write and guards.needs_compensation(action)


def _ids_of_call(api: ApiDependencies, definition: CompiledDefinition, saga: Saga, action: Intent) -> Iterator[_SentId]:
    """Yield each request id that does not hold the call's key, which a rewind renews."""
    if action.is_child or not (action.method and action.request):
        return

    key = idempotency_key(saga.id, saga.key_name(action.step), ACTION)
    _, parse = definition.for_saga(saga).request_parser(action.step, ACTION)
    for name, content in _named_values(parse(action.request)):
        value = str(content) if content and is_request_id(name) else ""
        if value and key not in value and key_uuid(api.settings.ledger_name, key) not in _uuids_in(value):
            yield _SentId(action.step, name, value)


def _named_values(request: Message) -> Iterator[tuple[str, object]]:
    """Yield the fields and the map entries of a request, at any depth."""
    messages = [request]
    while messages:
        for field, content in messages.pop().ListFields():
            yield field.name, content
            if isinstance(content, Mapping):
                yield from ((str(key), value) for key, value in cast("Mapping[object, object]", content).items())
            messages += (item for item in field_values(field, content) if isinstance(item, Message))


def _renewable_uuids(saga: Saga, repeated: Set[StepName]) -> dict[UUID, int]:
    """Return the number of each `saga.uuid()` that comes after the last one in the requests of the steps that stay."""
    if not isinstance(saga.plan, FunctionPlan):
        return {}

    numbers = _function_uuids(saga)
    kept = (step for step in saga.plan.added.values() if step.name not in repeated)
    requests = (step.request + step.compensation_request + step.lookup_request for step in kept)
    used = (uuid for request in requests for uuid in _uuids_in(request.decode("latin-1")))
    last_kept = max((numbers.get(uuid, 0) for uuid in used), default=0)
    return {uuid: number for uuid, number in numbers.items() if number > last_kept}


def _function_uuids(saga: Saga) -> dict[UUID, int]:
    """Return the values that `saga.uuid()` may have had, each with the number of its call."""
    if saga.function is None:
        return {}

    last_series = sum(patch.name.startswith(SERIES_PATCH) for patch in saga.function.patches)
    return {
        function_uuid(saga.id, saga.created_time, number, series): number
        for number in range(1, len(saga.intents) + _SPARE_UUID_COUNT + 1)
        for series in range(last_series + 1)
    }


def _uuids_in(text: str) -> set[UUID]:
    return set(map(UUID, _UUID5.findall(text)))
