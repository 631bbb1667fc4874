"""Finds the request ids by which a service would drop the calls that a rewind repeats."""

import re
from collections.abc import Iterator, Set
from uuid import UUID

from google.protobuf.message import Message

from amends._protocol.keys import function_uuid, key_uuid
from amends_coordinator.core.model.commands import RequestIds
from amends_coordinator.core.model.growing_saga import SERIES_PATCH
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.saga import Intent, Saga, idempotency_key
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.protobuf.fields import field_values
from amends_coordinator.definitions.validation.outcomes import is_request_id

_UUID5 = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}")

_SPARE_UUID_COUNT = 100
"""A function's UUIDs are recognised up to one for each step, and this many more. A later one needs `forced`."""


def find_request_ids(
    definition: CompiledDefinition, ledger_name: str, saga: Saga, undone: list[Intent], repeated: Set[StepName]
) -> RequestIds:
    """Sort the request ids of the undone actions into those that amends can renew, and the fixed ones.

    A step charges with `idempotency_key=order_id`, and a rewind refunds that. The bank would answer the second charge
    with its stored response, and the order would ship unpaid. A barrier does not help, because its handler gets the
    same id.
    """
    sent = [(action, *field) for action in undone for field in _ids_without_key(definition, ledger_name, saga, action)]
    numbers = _renewable_uuids(saga, repeated) if sent else {}

    fixed: dict[StepName, str] = {}
    renewed: list[int] = []
    for action, name, value in sent:
        if number := max((numbers.get(uuid, 0) for uuid in _uuids_in(value)), default=0):
            renewed.append(number)
        else:
            fixed.setdefault(action.step, name)
    return RequestIds(tuple(fixed.items()), min(renewed, default=0))


def _ids_without_key(
    definition: CompiledDefinition, ledger_name: str, saga: Saga, action: Intent
) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each request id that does not hold the call's key, which a rewind renews."""
    if action.is_child or not action.request:
        return

    key = idempotency_key(saga.id, saga.key_name(action.step), action.direction)
    _, parse = definition.for_saga(saga).request_parser(action.step, action.direction)
    messages = [parse(action.request)]
    while messages:
        for field, content in messages.pop().ListFields():
            value = str(content) if content and is_request_id(field.name) else ""
            if value and key not in value and key_uuid(ledger_name, key) not in _uuids_in(value):
                yield field.name, value
            messages += (item for item in field_values(field, content) if isinstance(item, Message))


def _renewable_uuids(saga: Saga, repeated: Set[StepName]) -> dict[UUID, int]:
    """Return the number of each `saga.uuid()` that comes after the last one in the requests of the steps that stay."""
    if saga.function is None:
        return {}

    last_series = sum(patch.name.startswith(SERIES_PATCH) for patch in saga.function.patches)
    numbers = {
        function_uuid(saga.id, saga.created_time, number, series): number
        for number in range(1, len(saga.intents) + _SPARE_UUID_COUNT + 1)
        for series in range(last_series + 1)
    }

    kept = (step for step in saga.plan.added.values() if step.name not in repeated)
    requests = (step.request + step.compensation_request + step.lookup_request for step in kept)
    used = (uuid for request in requests for uuid in _uuids_in(request.decode("latin-1")))
    last_kept = max((numbers.get(uuid, 0) for uuid in used), default=0)
    return {uuid: number for uuid, number in numbers.items() if number > last_kept}


def _uuids_in(text: str) -> set[UUID]:
    return set(map(UUID, _UUID5.findall(text)))
