"""Gives a Python step's compensation the response that the barrier stored, if the coordinator never received it.

The function takes the response as an argument. `declared_barriers` reads it first. This module is the fallback for a
service without `barrier=`, where only the functions' bodies name the barrier's database. So:

1. If this process knows where the action's barrier is, it reads the response before it calls the function. To learn
   that, it may replay the action up to its barrier, if the coordinator allows another attempt.
2. Otherwise the function starts with None. If its barrier then finds a response, the barrier rolls back and exits the
   function, which starts again with that response.
3. If the function may have skipped work on an unproven None, opened no barrier, and its step seems to use one, the call
   fails, because work may remain.

An action is replayed only if its code seems to open a barrier, the compensation uses the response or the request has
validators, and both functions are sync or both async. `send` refuses a write during an action replay. If the action
returns or raises before its block, that result is dropped.

A step seems to use a barrier if either function's code names it, or its action has opened one in this process. It also
does if the service declares `Guarantee.BARRIER`, the barrier is imported, and the compensation made no `send`.
"""

from __future__ import annotations

import inspect
import logging
import sys
import threading
from contextlib import suppress
from functools import lru_cache, partial
from types import NoneType
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf import descriptor_pool

from amends._definition.options import Guarantee
from amends._definition.payloads import codec_of
from amends._definition.protos.descriptors import step_options
from amends._inference.code_analysis import may_use, may_use_through, reads_last_argument
from amends._inference.missing_responses import may_skip_on_none
from amends._shared import headers
from amends._shared.catalogue.emitting import emit
from amends._shared.catalogue.entries.databases import COMPENSATION_GOT_NONE, UNFORESEEN_BARRIER
from amends.participant._dispatch.python_steps.declared_barriers import (
    around,
    completed,
    fail,
    lacks_response,
    marked,
    served_step,
)
from amends.participant._open_barriers import Decided
from amends.participant.context import Direction, StepContext, by_key, step_context
from amends.participant.errors import NotDone, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from amends._definition.decorators.python_steps import FunctionStep
    from amends.participant._dispatch.handler_contexts import HandlerContext
    from amends.participant._dispatch.python_steps.declared_barriers import AsyncBehaviour, Behaviour
    from amends.participant._open_barriers import ActionReader


log = logging.getLogger("amends.participant")

REMEMBERED_ACTIONS = 256
_BARRIERS = {
    "amends.barrier": ("transaction", "effect"),
    "amends.django": ("atomic", "effect"),
    "amends.django._blocks": ("Atomic", "EffectBlock"),  # a decorator holds an instance
}

_LOOKUPS = {"amends.barrier": ("lookup", "effect"), "amends.django": ("lookup", "alookup", "effect")}


def relies_on_row(step: FunctionStep[Any, Any]) -> bool:
    """Return whether the step's compensation or lookup may take a missing barrier row for an action that never ran."""
    return may_use(step.compensation_function, _BARRIERS) or may_use(step.lookup_function, _LOOKUPS)


@lru_cache(maxsize=1024)
def servicer_relies_on_row(method: str, behaviour: Behaviour) -> bool:
    """Like `relies_on_row`, for a servicer's method whose annotation names its compensation or lookup."""
    servicer = getattr(inspect.unwrap(behaviour, stop=inspect.ismethod), "__self__", None)
    service = method.partition("/")[0]
    options = step_options(descriptor_pool.Default().FindMethodByName(method.replace("/", ".")))

    def uses(name: str, names: Mapping[str, Collection[str]]) -> bool:
        handler = getattr(servicer, name.removeprefix(f"{service}/"), None)
        return handler is not None and may_use(handler, names)

    return uses(options.compensation, _BARRIERS) or uses(options.lookup, _LOOKUPS)


class StoredResponses:
    """Wraps the action and the compensation of one step.

    `call_action` calls the action with a compensation's request.
    """

    def __init__(self, step: FunctionStep[Any, Any], call_action: Behaviour, needs_row: Callable[[], bool]) -> None:
        self._step = step
        self._call_action = call_action
        self._needs_row = needs_row
        self._lock = threading.Lock()
        self._readers: dict[object, ActionReader | None] = {}  # None: that call opened no barrier
        self._latest: ActionReader | None = None
        self._varies = False  # The action has used several databases, so the latest says nothing about other keys.

    def action(self, behaviour: Behaviour) -> Behaviour:
        """Remember the barrier that each call opens."""
        return behaviour if self._step.response is NoneType else around(behaviour, self._act)

    def compensation(self, behaviour: Behaviour) -> Behaviour:
        """Fill in a missing `action_response`."""
        return around(behaviour, self._compensate)

    async def _act(self, behaviour: AsyncBehaviour, request: Any, context: HandlerContext) -> Any:
        try:
            return await behaviour(request, context)
        finally:
            if (step := served_step()) is not None:
                with self._lock:
                    if (reader := step.state.action_reader) is not None:
                        if self._latest is not None and self._latest.source != reader.source:
                            self._varies = True
                        self._latest = reader
                    self._readers[step.ledger_key] = reader or self._readers.get(step.ledger_key)
                    if len(self._readers) > REMEMBERED_ACTIONS:
                        oldest = next(iter(self._readers))
                        del self._readers[oldest]

    async def _compensate(self, behaviour: AsyncBehaviour, undo_request: Any, context: HandlerContext) -> Any:
        if (step := served_step()) is None:
            return await behaviour(undo_request, context)
        try:
            if self._step.response is not NoneType and lacks_response(step, undo_request):
                return await self._compensate_unanswered(step, behaviour, undo_request, context)
            return await behaviour(undo_request, context)
        finally:
            if step.state.barrier is not None and "amends.http" in sys.modules and not self._needs_row():
                emit(UNFORESEEN_BARRIER(self._step.name, service=self._step.service.name))

    async def _compensate_unanswered(
        self, step: StepContext, behaviour: AsyncBehaviour, undo_request: Any, context: HandlerContext
    ) -> Any:
        if self._may_replay_action(step):
            await self._replay_action(step, undo_request, context)
        state = step.state
        never_ran = await self._read_action(step)

        if not _has_found(step):
            state.restarts_with_action = self._needs_stored_action()
            try:
                result = await behaviour(_copy(undo_request), context)
            except (Decided, NotDone, Exception) as error:
                if not _has_found(step):
                    nothing_to_undo = isinstance(error, Rejected) and error.code is grpc.StatusCode.NOT_FOUND
                    if nothing_to_undo and self._may_have_skipped(step, never_ran=never_ran):
                        return self._fail(context)
                    raise
            else:
                if not _has_found(step):
                    # A result of None means that the handler has already set an error status.
                    skipped = result is not None and self._may_have_skipped(step, never_ran=never_ran)
                    return self._fail(context) if skipped else result

            # This is like a new attempt.
            state.restarts_with_action = False
            state.writes = None

        return await behaviour(completed(undo_request, step), context)

    def _needs_stored_action(self) -> bool:
        """Return whether a restart could give the function other values. A validated request is stored too."""
        codec = codec_of(self._step.request)
        return (codec is not None and codec.validates) or reads_last_argument(self._step.compensation_function)

    def _reader(self, step: StepContext) -> ActionReader | None:
        return self._readers.get(step.ledger_key_of_action) or (None if self._varies else self._latest)

    def _may_replay_action(self, step: StepContext) -> bool:
        """An action without a barrier would run in full, so only one that seems to have a barrier is replayed."""
        assert step.state.served is not None
        if not step.header(headers.MAY_REPLAY) or self._reader(step) or step.ledger_key_of_action in self._readers:
            return False
        is_same_kind = step.state.served.threaded != inspect.iscoroutinefunction(self._call_action)
        return is_same_kind and self._needs_stored_action() and may_use(self._step.function, _BARRIERS)

    async def _replay_action(self, step: StepContext, undo_request: Any, context: HandlerContext) -> None:
        """Call the action under its own key. Its barrier exits it before the block, and `send` refuses a write."""
        metadata = by_key(context.invocation_metadata() or ()) | {
            headers.KEY: step.action_key or "",
            headers.KEY_UUID: step.action_key_uuid or step.key_uuid,
            headers.DIRECTION: Direction.ACTION.value,
            headers.ATTEMPT: str(step.attempt + 1),
            headers.REPLAY: "1",
        }
        for name in (headers.ACTION_KEY, headers.ACTION_KEY_UUID, headers.ACTION_TARGET, headers.MAY_REPLAY):
            metadata.pop(name, None)

        action_step = StepContext(metadata, step.remaining)
        state = action_step.state
        state.served = step.state.served
        state.thread_id = step.state.thread_id
        # This flag makes the action's barrier raise `Decided`, because the action replay only has to find its database.
        state.restarts_with_action = True
        state.forbids_remote_writes = True
        # The header's marks describe the compensation's request, so the action must not attach them again.
        state.marks_attached = True

        request = marked(_copy(undo_request), step).action_request
        with suppress(Decided, NotDone, Exception), step_context(action_step):  # The compensation runs in any case.
            # A result is dropped: an action that sees its own work may return early, with another response.
            result = self.action(self._call_action)(request, context)
            if inspect.iscoroutine(result):
                await result

    async def _read_action(self, step: StepContext) -> bool | None:
        """Set the step's `stored_action` if there is one. Return whether the action has not happened and never will.

        Return None if the barrier cannot be asked.
        """
        reader = self._reader(step)
        assert step.state.served is not None
        if reader is None or reader.threaded != step.state.served.threaded:
            return None
        try:
            return await reader.read()
        except Rejected:  # The row is another request's.
            raise
        except (NotDone, Exception) as error:  # noqa: BLE001 - the function's own barrier reports what is wrong
            log.debug("cannot read the stored response of %s: %r", step.action_key, error)
            return None

    def _may_have_skipped(self, step: StepContext, *, never_ran: bool | None) -> bool:
        """Return whether the compensation may have left work in place because it got None."""
        function = self._step.compensation_function
        if never_ran or step.state.barrier is not None or function is None:
            return False
        if not self._may_have_barrier(step, never_ran=never_ran):
            return False
        if may_skip_on_none(function, partial(may_use_through, function, _BARRIERS)):
            return True
        if self._needs_stored_action():
            emit(COMPENSATION_GOT_NONE(self._step.name, service=self._step.service.name))
        return False

    def _may_have_barrier(self, step: StepContext, *, never_ran: bool | None) -> bool:
        if may_use(self._step.compensation_function, _BARRIERS):
            return True
        # A compensation without a barrier handles None in its own way, unless a stored response may be hidden from it.
        if never_ran is not None:
            return False
        if self._latest is not None or may_use(self._step.function, _BARRIERS):
            return True
        if step.ledger_key_of_action in self._readers:  # The action ran here without a barrier.
            return False
        # The code may find its barrier at run time. A service may also implement the guarantee itself, or over HTTP.
        is_loaded = any(path in sys.modules for path in _BARRIERS)
        return self._step.service.guarantee is Guarantee.BARRIER and is_loaded and step.state.writes is None

    def _fail(self, context: HandlerContext) -> None:
        text = (
            f"the compensation of {self._step.name} got None and returned without opening its barrier, but the action "
            f'may have happened: declare Service("{self._step.service.name}", barrier=sessions), or '
            "barrier=amends.django.Database(), or barrier=False if it has none. A declared database also makes the "
            "promise of ignore_database_writes"
        )
        fail(context, grpc.StatusCode.INTERNAL, text)


def _has_found(step: StepContext) -> bool:
    """Return whether the action's stored response was read, and no barrier is open, so the function can start."""
    return step.state.stored_action is not None and step.state.barrier is None


def _copy(undo_request: Any) -> Any:
    """The handler attaches marks to its request, which must happen only once."""
    return undo_request.FromString(undo_request.SerializeToString())
