"""Shows the calls that a retry has taken out of a saga. They are masked like its other calls.

`GetSagaPayload` knows the request and the response of the Nth such call as "~N/request" and "~N/response".
"""

import re

from google.protobuf.any_pb2 import Any as AnyMessage

from amends.v1 import saga_pb2
from amends.v1.saga_service_pb2 import GetSagaResponse
from amends_coordinator.core.model.growing_saga import TEMPLATE_NAME, TEMPLATE_STEP
from amends_coordinator.core.model.ids import SagaId
from amends_coordinator.core.model.saga import RewoundCall, Saga, idempotency_key
from amends_coordinator.grpc_api.dependencies import ApiDependencies
from amends_coordinator.grpc_api.errors import require_saga
from amends_coordinator.grpc_api.mapping import call_message, write_any
from amends_coordinator.grpc_api.reflection.unreadable_payloads import wrap_unconvertible
from amends_coordinator.grpc_api.response_size import drop_items, omit
from amends_coordinator.sizes import INLINE_BYTES

MAX_SHOWN_CALLS = 10_000
PAYLOAD_NAME = re.compile(r"~([1-9][0-9]{0,8})/(request|response)")


async def rewound_part(api: ApiDependencies, saga: Saga, room_bytes: int) -> bytes:
    """Return a serialized response with only a saga's rewound calls, or b"". The newest payloads get the room first."""
    call_count = 0 if saga.repair is None else saga.repair.call_count
    if not call_count:
        return b""

    calls = await api.ledger.load_rewound(saga.id, range(call_count - MAX_SHOWN_CALLS + 1, call_count + 1))
    part = GetSagaResponse()
    intents = part.saga.rewound_intents
    intents.extend([await _message(api, saga, call) for call in calls])

    excess_bytes = part.ByteSize() - room_bytes
    for call, intent in zip(calls, intents, strict=True):
        for name, payload in _payloads(intent).items():
            if call.omitted_bytes:  # The rounded size reveals no redacted length.
                omit(payload, f"~{call.number}/{name}", (call.omitted_bytes // INLINE_BYTES + 1) * INLINE_BYTES)
            elif excess_bytes > 0 and (sizes := omit(payload, f"~{call.number}/{name}")) is not None:
                _, saved_bytes = sizes
                excess_bytes -= saved_bytes

    drop_items(intents, 0, part.ByteSize() - room_bytes)
    part.saga.omitted_rewound_intent_count = call_count - len(intents)
    return part.SerializeToString()


async def rewound_payload(
    api: ApiDependencies, saga_id: SagaId, name: re.Match[str]
) -> tuple[AnyMessage, bytes] | None:
    """Like `mapping.shown_payload`, for a match of `PAYLOAD_NAME`."""
    saga = require_saga(saga_id, await api.ledger.load_steps(saga_id, ())).saga
    number = int(name[1])
    calls = await api.ledger.load_rewound(saga_id, range(number, number + 1))
    head = _payloads(await _message(api, saga, calls[0])).get(name[2]) if calls else None
    if head is None:
        return None

    value = head.value
    head.ClearField("value")
    return head, value


def _payloads(intent: saga_pb2.Intent) -> dict[str, AnyMessage]:
    payloads = {"request": intent.request, "response": intent.response}
    return {name: payload for name, payload in payloads.items() if payload.type_url}


async def _message(api: ApiDependencies, saga: Saga, call: RewoundCall) -> saga_pb2.Intent:
    """A function's step has its types from its own template, because the step that now has its name may differ."""
    intent = call.intent
    if call.template_version:
        stored = await api.definitions.get(TEMPLATE_NAME, call.template_version)
        step = TEMPLATE_STEP
    else:
        stored = await api.definitions.get(saga.plan.name, saga.plan.version)
        step = intent.step
    definition = api.definitions.compiled(stored).declared
    schema = definition.schema

    key = idempotency_key(saga.id, call.key_name, intent.direction, definition.key_prefix)
    message = call_message(intent, key, api.settings.ledger_name)
    message.template_version = call.template_version
    if intent.attempt:
        write_any(message.request, definition.request_type(step, intent.direction), intent.request, schema)
    if intent.response is not None:
        response_type = definition.response_type(step, intent.direction)
        write_any(message.response, response_type, intent.response, schema, result_of=saga.plan.name)

    for payload in () if call.omitted_bytes else _payloads(message).values():
        payload.value = wrap_unconvertible(payload, payload.value, schema) or payload.value
    return message
