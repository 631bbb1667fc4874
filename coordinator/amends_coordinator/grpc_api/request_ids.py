"""Finds a request id by which a service would drop the call that a rewind repeats."""

import re
from functools import lru_cache
from uuid import UUID

from google.protobuf.message import Message

from amends._protocol.keys import function_uuid, key_uuid
from amends_coordinator.core.model.growing_saga import SERIES_PATCH
from amends_coordinator.core.model.ids import SagaId
from amends_coordinator.core.model.saga import Intent, Saga, idempotency_key
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.protobuf.fields import field_values
from amends_coordinator.definitions.validation.outcomes import is_request_id

_UUID5 = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}")

_SPARE_UUID_COUNT = 100
"""A function's UUIDs are recognised up to one for each step, and this many more. A later one needs `forced`."""


def fixed_request_id(definition: CompiledDefinition, ledger_name: str, saga: Saga, action: Intent) -> str:
    """Name a request id that a repeat of this call may send again, such as an order number.

    A step charges with `idempotency_key=order_id`, and a rewind refunds that. The bank would answer the second charge
    with its stored response, and the order would ship unpaid. A barrier does not help, because its handler gets the
    same id.
    """
    if action.is_child or not action.request:
        return ""

    _, parse = definition.for_saga(saga).request_parser(action.step, action.direction)
    messages = [parse(action.request)]
    while messages:
        for field, content in messages.pop().ListFields():
            if content and is_request_id(field.name) and not _is_renewed(str(content), ledger_name, saga, action):
                return field.name
            messages += (item for item in field_values(field, content) if isinstance(item, Message))
    return ""


def _is_renewed(value: str, ledger_name: str, saga: Saga, action: Intent) -> bool:
    """Whether a value has the call's key or a `saga.uuid()`. A rewind would repeat the `uuid5` of an order number."""
    key = idempotency_key(saga.id, saga.key_name(action.step), action.direction)
    found = set(map(UUID, _UUID5.findall(value)))
    if key in value or key_uuid(ledger_name, key) in found:
        return True
    if saga.function is None or not found:
        return False

    last_series = sum(patch.name.startswith(SERIES_PATCH) for patch in saga.function.patches)
    return bool(found & _function_uuids(saga.id, saga.created_time, len(saga.intents) + _SPARE_UUID_COUNT, last_series))


@lru_cache(1)  # A rewind asks once for each of its steps.
def _function_uuids(saga_id: SagaId, created_time: int, last_count: int, last_series: int) -> set[UUID]:
    counts = range(1, last_count + 1)
    return {
        function_uuid(saga_id, created_time, count, series) for count in counts for series in range(last_series + 1)
    }
