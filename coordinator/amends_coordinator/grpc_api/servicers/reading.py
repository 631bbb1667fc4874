"""The methods of `amends.v1.SagaService` that return a whole saga or one of its payloads."""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing

from cachetools import LRUCache
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.message import Message

from amends.v1 import saga_pb2
from amends.v1 import saga_service_pb2 as pb
from amends.v1.saga_pb2 import Intent as IntentMessage
from amends_coordinator.auth.caller import current_caller
from amends_coordinator.auth.errors import PermissionDeniedError
from amends_coordinator.auth.redaction import may_be_masked
from amends_coordinator.core.functions.signals import reply_step
from amends_coordinator.core.model.growing_saga import REPLY_INFIX, FunctionPlan
from amends_coordinator.core.model.ids import SagaId, StepName, declared_name
from amends_coordinator.core.model.plan import ForEachPlan
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.model.states import ACTION, RUNNING
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.errors import InvalidRequestError, quote
from amends_coordinator.engine.reruns import shown_rerun_id
from amends_coordinator.grpc_api.child_locks import waiting_descendant
from amends_coordinator.grpc_api.contexts import Context
from amends_coordinator.grpc_api.dependencies import ApiDependencies
from amends_coordinator.grpc_api.errors import require_saga
from amends_coordinator.grpc_api.given_up import given_up_ids
from amends_coordinator.grpc_api.mapping import (
    basic_view,
    explain_wait,
    lean_intent_message,
    shown_payload,
    write_with_dead_letters,
)
from amends_coordinator.grpc_api.message_budget import CAPACITY_BYTES, MessageBudget
from amends_coordinator.grpc_api.offers import saga_offers
from amends_coordinator.grpc_api.read_queue import ReadQueue, version_key
from amends_coordinator.grpc_api.response_size import (
    BATCH_BYTES,
    DEFAULT_LIMIT_BYTES,
    WHOLE_BYTES,
    client_limit_bytes,
    payload_response,
)
from amends_coordinator.grpc_api.rewound_calls import PAYLOAD_NAME, rewound_part, rewound_payload
from amends_coordinator.grpc_api.saga_encoding import SagaEncoder, approximate_bytes, summary_bytes
from amends_coordinator.grpc_api.validation import Checks
from amends_coordinator.ports.ledger import StoredSaga
from amends_coordinator.sizes import WATCH_MESSAGES_BYTES

SHARED_BYTES = 16 << 10
"""The watchers of a saga share any larger message."""

OUTLINE_BYTES = CAPACITY_BYTES
"""A client that allows it gets only the outline of a larger saga."""

MAX_FURTHER_NAMES = 1_000
_GIVEN_UP_PART = pb.GetSagaResponse(saga=saga_pb2.Saga(given_up=True)).SerializeToString()
_STEP = re.compile(r"[a-z][a-z0-9_]{0,63}(\.(0|[1-9][0-9]{0,2}))?")


class SagaReader:
    """See saga_service.proto for each method's contract."""

    def __init__(self, dependencies: ApiDependencies) -> None:
        self._api = dependencies
        self._runner = dependencies.runner
        self._sampling = dependencies.settings.sampling
        self._ledger = dependencies.ledger
        self._waits = dependencies.waits
        self._definitions = dependencies.definitions
        self._ledger_name = dependencies.settings.ledger_name
        self._saga_limit_bytes = dependencies.settings.saga_limit_bytes
        self._max_wait_s = dependencies.settings.max_wait_s
        self._unstated_limit_bytes = dependencies.boundary.unstated_limit_bytes
        self._budget = MessageBudget()
        self._queue = ReadQueue(self._budget, self._ledger)
        self._watched: LRUCache[tuple[object, ...], bytes] = LRUCache(WATCH_MESSAGES_BYTES, getsizeof=len)

    async def GetSaga(self, request: pb.GetSagaRequest, context: Context) -> bytes:
        checks = Checks()
        saga_id = checks.saga_id("saga_id", request.saga_id)
        is_basic = _is_basic(checks, request.view)
        checks.raise_if_any()

        if is_basic:
            return await self._basic_response(require_saga(saga_id, await self._ledger.load_open_calls(saga_id)))

        stored = require_saga(saga_id, await self._ledger.load_outline(saga_id))
        queued = self._queue.reserve(stored, _whole_bytes(stored))
        del stored  # the read may wait for memory, and must not hold the saga meanwhile
        reservation, stored = await queued
        definition = await self._definitions.of(stored)
        related_part = await self._rerun_part(stored.saga)
        related_part += await self._child_lock_part(stored.saga)
        if await given_up_ids(self._ledger, [stored.saga]):
            related_part += _GIVEN_UP_PART
        if request.with_offers:
            offers = await saga_offers(self._api, stored, definition)
            related_part += pb.GetSagaResponse(saga=saga_pb2.Saga(offers=offers)).SerializeToString()
        limit_bytes = self._limit_bytes(context) - len(related_part)
        _, data = await self._encode(stored, definition, limit_bytes, request.allow_outline)
        reservation.start_sending()
        return data + related_part

    async def _basic_response(self, stored: StoredSaga) -> bytes:
        """Return a serialized response of `GetSaga`, which is also a valid one of `WatchSaga`."""
        await self._waits.refresh()
        return pb.GetSagaResponse(saga=basic_view(stored, self._waits)).SerializeToString()

    async def _rerun_part(self, saga: Saga) -> bytes:
        """Return a serialized response with only `rerun_saga_id`, or b"". A parser merges it with the one before it."""
        rerun_id = await shown_rerun_id(self._ledger, saga)
        return pb.GetSagaResponse(saga=saga_pb2.Saga(rerun_saga_id=rerun_id)).SerializeToString() if rerun_id else b""

    async def _child_lock_part(self, saga: Saga) -> bytes:
        """Like `_rerun_part`, for a descendant's wait. It omits the locks' values, which are another saga's input."""
        waiter = await waiting_descendant(self._ledger, saga)
        if waiter is None:
            return b""

        names = ", ".join(waiter.saga.plan.lock_names)
        text = f"the child saga {waiter.saga.id}, which waits for its locks ({names})"
        if waiter.blocking_saga_id:
            text += f" behind saga {waiter.blocking_saga_id}"
        part = saga_pb2.Saga(waits_for=text, blocking_saga_id=waiter.blocking_saga_id or "")
        return pb.GetSagaResponse(saga=part).SerializeToString()

    async def GetSagaPayload(self, request: pb.GetSagaPayloadRequest, context: Context) -> bytes:
        checks = Checks()
        saga_id = checks.saga_id("saga_id", request.saga_id)
        if len(request.further_names) > MAX_FURTHER_NAMES:
            checks.fault("further_names", f"takes at most {MAX_FURTHER_NAMES} names, got {len(request.further_names)}")
        checks.raise_if_any()

        if rewound_name := PAYLOAD_NAME.fullmatch(request.name):
            reservation = await self._budget.reserve(BATCH_BYTES)
            found = {request.name: await rewound_payload(self._api, saga_id, rewound_name)}
            reservation.start_sending()
            return payload_response(request, found.get, limit_bytes=client_limit_bytes(context, DEFAULT_LIMIT_BYTES))

        # Only "input" and "output" have no slash, and `load_steps` returns them when it is given no steps.
        names = [request.name, *request.further_names] if "/" in request.name else []
        steps = list(dict.fromkeys(map(_step_of, names)))
        reservation = await self._budget.reserve(BATCH_BYTES)
        stored = require_saga(saga_id, await self._ledger.load_steps(saga_id, steps, limit_bytes=BATCH_BYTES))

        # The first payload is always served. If it is too large for the batch, it needs a larger reservation.
        omitted_steps = {step for step, _ in stored.omitted_intents}
        first_step_omitted_bytes = sum(size for (step, _), size in stored.omitted_intents.items() if step == steps[0])
        size_bytes = first_step_omitted_bytes + len(stored.saga.output or b"")
        covered_bytes = 0 if steps else BATCH_BYTES  # any loaded steps count against the first reservation
        if size_bytes > covered_bytes:
            reservation.end()
            reservation = await self._budget.reserve(size_bytes)
        if first_step_omitted_bytes:
            stored = require_saga(saga_id, await self._ledger.load_steps(saga_id, steps[:1]))
        definition = await self._definitions.of(stored)

        def find(name: str) -> tuple[AnyMessage, bytes] | None:
            is_loaded = name == request.name or ("/" in name and _step_of(name) not in omitted_steps)
            return shown_payload(stored, definition, name) if is_loaded else None

        reservation.start_sending()
        return payload_response(request, find, limit_bytes=client_limit_bytes(context, DEFAULT_LIMIT_BYTES))

    async def WaitSaga(self, request: pb.WaitSagaRequest, _: Context) -> pb.WaitSagaResponse:
        checks = Checks()
        saga_id = checks.saga_id("saga_id", request.saga_id)
        timeout = request.wait_timeout if request.HasField("wait_timeout") else None
        timeout_s = checks.wait_seconds("wait_timeout", timeout, self._max_wait_s)
        step = StepName(checks.text("step", request.step, _STEP, example="book")) if request.step else None
        checks.raise_if_any()

        if step is not None and not request.event_id:
            await self._check_awaited_step(saga_id, step)
        stored = require_saga(saga_id, await self._runner.wait(saga_id, timeout_s=timeout_s, step=step))

        queued = self._queue.reserve(stored, summary_bytes(stored.saga) + _step_bytes(stored, step))
        del stored  # the read may wait for memory, and must not hold the saga meanwhile
        reservation, stored = await queued

        definition = await self._definitions.of(stored)
        response = pb.WaitSagaResponse()
        response.saga.rerun_saga_id = await shown_rerun_id(self._ledger, stored.saga)
        if step is not None:
            response.step.step = step
            # After a restore, the step may answer another caller's question.
            signal = step.rpartition(REPLY_INFIX)[0]
            if (
                not request.event_id
                or stored.purged is not None
                or reply_step(stored.saga, signal, request.event_id) == step
            ):
                response.event_id = request.event_id
                await self._write_result(response.step, stored, definition, step)
        reservation.start_sending()
        write_with_dead_letters(response.saga, stored, definition)
        explain_wait(response.saga, stored, self._waits)
        return response

    async def _check_awaited_step(self, saga_id: SagaId, step: StepName) -> None:
        """Refuse a wait that could never return a response. A run or a client may add any step later."""
        stored = require_saga(saga_id, await self._runner.wait(saga_id, timeout_s=0))
        if stored.saga.session is not None or stored.purged is not None:
            return

        plan = stored.saga.plan
        names = [forward_step.name for forward_step in plan.steps]
        name = declared_name(step)
        if name not in names:
            problem = f"the saga has no forward step {quote(step)}; it has {', '.join(names[:20])}"
            raise InvalidRequestError.at("step", problem)

        is_item = "." in step
        if isinstance(plan.by_name[name].form, ForEachPlan) != is_item:
            raise InvalidRequestError.at("step", f"only an item of a fan-out has a response, and is named {name}.N")

    async def _write_result(
        self, message: IntentMessage, stored: StoredSaga, definition: CompiledDefinition, step: StepName
    ) -> None:
        action = stored.saga.result_of(step)
        if action is not None and action.key in stored.omitted_intents:
            whole = await self._ledger.load_steps(stored.saga.id, [step])
            action = whole.saga.intent(step, ACTION) if whole else None
        if action is None:
            return
        if action.response is not None:
            await _authorize_whole_response(stored.saga, definition, step)
        message.CopyFrom(lean_intent_message(stored, action, definition, self._ledger_name))
        if action.is_reply and isinstance(stored.saga.plan, FunctionPlan):  # The CLI needs its types.
            message.template_version = stored.saga.plan.added[step].template.version

    async def WatchSaga(self, request: pb.WatchSagaRequest, context: Context) -> AsyncGenerator[bytes]:
        checks = Checks()
        saga_id = checks.saga_id("saga_id", request.saga_id)
        sent_version = checks.count("known_write_count", request.known_write_count)
        is_basic = _is_basic(checks, request.view)
        checks.raise_if_any()

        definition: CompiledDefinition | None = None
        limit_bytes = self._limit_bytes(context)
        async with aclosing(self._runner.watch(saga_id, known_version=sent_version)) as changes:
            async for stored in changes:
                if is_basic:
                    data = await self._basic_response(stored)
                    del stored  # a slow client must not keep a large saga in memory
                    yield data
                    continue

                if definition is None or stored.version > sent_version:  # `_encode` may have been ahead
                    queued = self._queue.reserve(stored, _whole_bytes(stored), retries=True)
                    del stored  # the read may wait for memory, and must not hold the saga meanwhile
                    reservation, stored = await queued  # noqa: PLW2901 - a later version replaces it
                    # Loaded once: it never changes, and a ledger outage must not end the stream.
                    definition = definition or await self._definitions.of(stored)
                    rerun_part = await self._rerun_part(stored.saga)
                    sent_version, data = await self._watch_message(
                        stored, definition, limit_bytes - len(rerun_part), request.allow_outline
                    )
                    reservation.start_sending()
                    yield data + rerun_part
                    reservation.end()
                    del data  # an idle watch must not keep its last message in memory
                del stored  # an idle watch must not keep a large saga in memory

    async def whole(self, stored: StoredSaga) -> tuple[StoredSaga, CompiledDefinition]:
        """Reserve the memory for a response with all of a saga's payloads, and load those that an outline lacks."""
        definition = await self._definitions.of(stored)
        reservation = await self._budget.reserve(_whole_bytes(stored))
        if stored.omitted_bytes:
            stored = require_saga(stored.saga.id, await self._ledger.load(stored.saga.id))
            definition = definition.for_saga(stored.saga)
        reservation.start_sending()
        return stored, definition

    async def with_results(self, stored: StoredSaga, rest: Message, context: Context | None) -> bytes:
        """Serialize `rest` with a saga in its first field. `GetSagaPayload` masks results, so all of them are kept.

        While the saga runs, its client may also need the requests, to compare them with its own.
        """
        stored, definition = await self.whole(stored)
        return SagaEncoder(stored, definition, ledger_name=self._ledger_name).encode(
            WHOLE_BYTES if context is None else self._limit_bytes(context),
            payload_limit_bytes=WHOLE_BYTES if stored.saga.state is RUNNING else self._saga_limit_bytes,
            keeps_responses=True,
            rest=rest.SerializeToString(),
        )

    async def _watch_message(
        self, stored: StoredSaga, definition: CompiledDefinition, limit_bytes: int, allows_outline: bool, /
    ) -> tuple[int, bytes]:
        def key() -> tuple[object, ...]:
            return *version_key(stored), current_caller.get().masked, limit_bytes, allows_outline

        if (data := self._watched.get(key())) is None:
            stored, data = await self._encode(stored, definition, limit_bytes, allows_outline)
            if SHARED_BYTES < len(data) <= self._watched.maxsize:
                self._watched[key()] = data
        return stored.version, data

    async def _encode(
        self, stored: StoredSaga, definition: CompiledDefinition, limit_bytes: int, allows_outline: bool, /
    ) -> tuple[StoredSaga, bytes]:
        """Return this or a later version of a saga with its response, loading the payloads that the response needs."""
        is_outline = allows_outline and _whole_bytes(stored) > OUTLINE_BYTES
        # The ledger's outline empties a large report, and `GetSagaPayload` has no name by which to fetch one.
        needs_reports = is_outline and any(letter.report == b"" for letter in stored.saga.dead_letters)
        if stored.omitted_bytes and (needs_reports or not is_outline):
            stored = require_saga(stored.saga.id, await self._ledger.load(stored.saga.id))

        await self._waits.refresh()
        sampling = self._sampling()
        trace = sampling and sampling.exported_trace(stored.saga)
        trace_id = trace.trace_id if trace else ""
        definition = definition.for_saga(stored.saga)
        encoder = SagaEncoder(stored, definition, ledger_name=self._ledger_name, trace_id=trace_id, waits=self._waits)

        rewound = await rewound_part(self._api, stored.saga, limit_bytes // 4)
        if not is_outline:
            data = encoder.encode(limit_bytes - len(rewound), payload_limit_bytes=self._saga_limit_bytes)
            return stored, data + rewound

        data = encoder.outline() + rewound
        if len(data) <= limit_bytes:
            return stored, data
        del data  # the outline is too large, and must not stay in memory while the whole saga loads
        return await self._encode(stored, definition, limit_bytes, False)

    def _limit_bytes(self, context: Context) -> int:
        return client_limit_bytes(context, self._unstated_limit_bytes)


async def _authorize_whole_response(saga: Saga, definition: CompiledDefinition, step: StepName) -> None:
    """Refuse a caller that may not see a whole response. A masked one would reach its program as a wrong value."""
    caller = current_caller.get()
    principal = caller.principal
    if principal is None or not caller.masked:
        return

    if principal.is_granted("definitions", saga.plan.name):
        if saga.is_opened:  # it may drive the saga, which returns the same response
            return
        if saga.intents.by_key[step, ACTION].is_reply:  # like the output, it is meant for the saga's initiators
            return
        call = saga.plan.by_name[step].action
        if call.child is not None:  # it may start the child, which returns the same output
            if principal.is_granted("definitions", call.child.definition.name):
                return
        elif call.method and principal.is_granted("calls", call.method.partition("/")[0]):
            return

    if not may_be_masked(definition.response_type(step, ACTION), definition.schema_of(step)):
        return
    if not (principal.is_operator and caller.audit):
        raise PermissionDeniedError(
            f"the response of step {step} can hold redacted fields; {principal.name} must be an operator, or "
            "an initiator that may call the step's service"
        )
    await caller.audit.step_results(saga.id)


def _is_basic(checks: Checks, view: int) -> bool:
    if view not in pb.SagaView.values():
        checks.fault("view", f"{view} is not a supported value")
    return view == pb.SAGA_VIEW_BASIC


def _step_bytes(stored: StoredSaga, step: StepName | None) -> int:
    action = None if step is None else stored.saga.result_of(step)
    return 0 if action is None else stored.omitted_intents.get(action.key, len(action.response or b""))


def _step_of(payload_name: str) -> StepName:
    return StepName(payload_name.partition("/")[0])


def _whole_bytes(stored: StoredSaga) -> int:
    return approximate_bytes(stored.saga) + stored.omitted_bytes
