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
from amends_coordinator.core.model.commands import CommandRefusedError, FindRequestIds, RequestIds, Risk
from amends_coordinator.core.model.growing_saga import LAUNCH, SERIES_PATCH, FunctionPlan
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.saga import Intent, Saga, idempotency_key
from amends_coordinator.core.model.states import ACTION, Direction, StepKind
from amends_coordinator.core.operations.saga_retries import repeated_children
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.errors import BindingError
from amends_coordinator.definitions.protobuf.fields import field_values
from amends_coordinator.definitions.validation.outcomes import is_request_id
from amends_coordinator.grpc_api.dependencies import ApiDependencies

_UUID5 = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}")

_SPARE_UUID_COUNT = 100
"""A function's UUIDs are recognised up to one for each step, and this many more. A later one needs `forced`."""

_FORCE_ADVICE = "Add --force only if the repeat has a new id, as from --input, or if the service will run it anyway"


class _SentId(NamedTuple):
    """`step` is that of the retried saga, and `sender` says who has sent the id, as in "has a child that has sent"."""

    step: StepName
    sender: str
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
        sent = [found for action in undone for found in _ids_of_step(definition, saga, action, is_compensated=True)]
        sent += (found for found in of_children if found.step in repeated)
        return _sorted_out(saga, [found for found in sent if not _has_key(api, saga, found)], repeated)

    return find


def _sorted_out(saga: Saga, sent: list[_SentId], repeated: Set[StepName]) -> RequestIds:
    """Renew each id that has a `saga.uuid()` which no step that stays has sent. The other ids are risks."""
    numbers = _function_uuids(saga) if sent else {}
    kept = _uuids_of_kept_steps(saga, repeated) if sent else {}

    risks: dict[StepName, Risk] = {}
    renewed = set[int]()
    for found in sent:
        uuids = sorted(_uuids_in(found.value) & numbers.keys(), key=numbers.__getitem__)
        if free := [uuid for uuid in uuids if uuid not in kept]:
            renewed.add(numbers[free[-1]])
        else:
            advice = f"Add --from {kept[uuids[-1]]}, which has the same UUID" if uuids else _FORCE_ADVICE
            problem = f"{found.sender} its own {found.field}, so its service may drop the repeat of the undone work"
            risks.setdefault(found.step, Risk(found.step, problem, advice))
    return RequestIds(tuple(risks.values()), tuple(sorted(renewed)))


async def _ids_of_child(api: ApiDependencies, parent: Saga, call: Intent, *, is_undone: bool) -> list[_SentId]:
    """Return the ids of the work that a child has undone, or that an ancestor's compensation undoes.

    The next child has another saga id, so this leaves out the ids that come from that, its keys or its `saga.uuid()`.
    """
    stored = await api.ledger.load(call.child_id) if call.child_id else None
    if stored is None:
        return []

    child = stored.saga
    definition = await api.definitions.of(stored)
    is_undone = is_undone or parent.plan.by_name[call.step].compensation is not None
    sent: list[_SentId] = []
    for action in (intent for intent in child.intents if intent.direction is ACTION):
        is_compensated = child.intent(action.step, Direction.COMPENSATION) is not None
        if is_compensated or (is_undone and _has_written(child, action)):
            sent += _ids_of_step(definition, child, action, is_compensated=is_compensated)
        if action.is_child:
            sent += await _ids_of_child(api, child, action, is_undone=is_undone)

    own_uuids = _function_uuids(child) if sent else {}

    def is_own(found: _SentId) -> bool:
        return child.id in found.value or _has_key(api, child, found) or bool(_uuids_in(found.value) & own_uuids.keys())

    return [found._replace(step=call.step, sender="has a child that has sent") for found in sent if not is_own(found)]


def _has_written(saga: Saga, action: Intent) -> bool:
    is_write = action.step != LAUNCH and saga.plan.by_name[action.step].kind is not StepKind.READ_ONLY
    return is_write and guards.needs_compensation(action)


def _ids_of_step(definition: CompiledDefinition, saga: Saga, action: Intent, *, is_compensated: bool) -> list[_SentId]:
    """Return the ids of an action and of its compensation. A second refund would be dropped like a second charge."""
    compiled = definition.for_saga(saga)

    def ids_in(request: bytes, direction: Direction, sender: str) -> Iterator[_SentId]:
        _, parse = compiled.request_parser(action.step, direction)
        for name, content in _named_values(parse(request)):
            if content and is_request_id(name):
                yield _SentId(action.step, sender, name, str(content))

    sent: list[_SentId] = []
    if action.method and action.request and not action.is_child:
        sent += ids_in(action.request, ACTION, "has sent")
    if is_compensated:
        with suppress(BindingError):  # The response that it reads is lost, or was not loaded.
            undo = ids_in(
                compiled.bind(saga, action.step, Direction.COMPENSATION),
                Direction.COMPENSATION,
                "has a compensation with",
            )
            sent += (found for found in undo if not _is_from_service(found.value.encode(), action))
    return sent


def _is_from_service(value: bytes, action: Intent) -> bool:
    """Whether the service has made a value, so that the repeat gets a new one. It may also echo the order's number."""
    return value in (action.response or b"") and value not in action.request


def _has_key(api: ApiDependencies, saga: Saga, found: _SentId) -> bool:
    """Whether an id holds an idempotency key of its step, which a rewind renews."""
    keys = (
        idempotency_key(saga.id, saga.key_name(found.step), direction) for direction in (ACTION, Direction.COMPENSATION)
    )
    return any(key in found.value or key_uuid(api.settings.ledger_name, key) in _uuids_in(found.value) for key in keys)


def _named_values(request: Message) -> Iterator[tuple[str, object]]:
    """Yield the fields and the map entries of a request, at any depth."""
    messages = [request]
    while messages:
        for field, content in messages.pop().ListFields():
            yield field.name, content
            if isinstance(content, Mapping):
                yield from ((str(key), value) for key, value in cast("Mapping[object, object]", content).items())
            messages += (item for item in field_values(field, content) if isinstance(item, Message))


def _uuids_of_kept_steps(saga: Saga, repeated: Set[StepName]) -> dict[UUID, StepName]:
    """Return each UUID in the requests of a function's steps that stay, with the first such step."""
    steps = saga.plan.added.values() if isinstance(saga.plan, FunctionPlan) else ()
    kept: dict[UUID, StepName] = {}
    for step in (step for step in steps if step.name not in repeated):
        for uuid in _uuids_in((step.request + step.compensation_request + step.lookup_request).decode("latin-1")):
            kept.setdefault(uuid, step.name)
    return kept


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
