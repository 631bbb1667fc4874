"""Compares the locks of definitions with those of the versions that still run, for `amends check --against`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from amends._shared.formats import some_of
from amends.cli.connection import connect
from amends.errors import PermissionDeniedError
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, ListSagaDefinitionsRequest, ListSagasRequest

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from amends._operator.connection import Connection
    from amends.cli.render.check_report import Checked
    from amends.v1.saga_definition_pb2 import SagaDefinition
    from amends_coordinator.definitions.errors import Violation
    from amends_coordinator.definitions.explain import Explanation

UNFINISHED = (Saga.STATE_RUNNING, Saga.STATE_COMPENSATING, Saga.STATE_COMPENSATION_FAILED)


async def with_lock_warnings(definitions: Sequence[Checked], address: str) -> list[Checked]:
    """Add a warning for each version whose sagas may overlap the new ones. A participant's token gets none."""
    stored: list[SagaDefinition] = []
    results: list[Checked] = []
    async with connect(address) as api:
        with suppress(PermissionDeniedError):
            async for page in api.pages(api.sagas.ListSagaDefinitions, ListSagaDefinitionsRequest(page_size=100)):
                stored += page.definitions
        for checked in definitions:
            new = checked.explanation
            added = [warning async for warning in _warnings(api, new, stored)] if new else []
            results.append(checked.with_warnings(added))
    return results


async def _warnings(api: Connection, new: Explanation, stored: Sequence[SagaDefinition]) -> AsyncIterator[Violation]:
    """`stored` is sorted newest first. Until the new version is registered, the newest one still gets new sagas."""
    # Imported here, so that other commands start without loading the coordinator.
    from amends_coordinator.definitions.errors import Violation
    from amends_coordinator.definitions.explain import explain

    versions = [definition for definition in stored if definition.name == new.name]
    is_registered = any(old.version == new.version for old in versions)
    for old in versions:
        if old.version == new.version or not (old.locks or new.locks):
            continue
        is_replaced = old is versions[0] and not is_registered
        if not (is_replaced or await _has_unfinished_sagas(api, old)):
            continue
        request = GetSagaDefinitionRequest(name=old.name, version=old.version)  # A list omits the descriptors.
        response = await api.call(api.sagas.GetSagaDefinition, request)
        old_locks = explain(response.definition).locks
        if change := _change(old_locks, new.locks):
            risk = "A saga ignores the locks that its own version lacks, so sagas of the two versions may overlap"
            yield Violation("locks", f"compared with version {old.version} of {old.name}, this one {change}. {risk}")
    for child in new.children:
        async for warning in _warnings(api, child, stored):
            yield warning


async def _has_unfinished_sagas(api: Connection, definition: SagaDefinition) -> bool:
    filters = ListSagasRequest(
        definition_name=definition.name, definition_version=definition.version, states=UNFINISHED
    )
    return bool([saga async for saga in api.newest_sagas(filters, 1)])


def _change(old: Sequence[str], new: Sequence[str]) -> str:
    added = [lock for lock in new if lock not in old]
    dropped = [lock for lock in old if lock not in new]
    changes = {"adds": added, "drops": dropped}
    return " and ".join(f"{verb} {some_of(locks)}" for verb, locks in changes.items() if locks)
