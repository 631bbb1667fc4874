"""A definition that an older release stored keeps its version and its limit for requested delays."""

from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.core.model.ids import DefinitionVersion, Instant
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.definitions.catalog import Catalog
from amends_coordinator.definitions.validation.registration import resolve
from amends_coordinator.grpc_api.known_definitions import KnownDefinitions
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from tests.coordinator.definitions.test_resolution import ANNOUNCED, TRIP, definition
from tests.support.ledger.sagas import NODE, plan_of


def resolved(source: pb.SagaDefinition) -> StoredDefinition:
    found = resolve(source, announced=[ANNOUNCED])
    content = found.SerializeToString()
    return StoredDefinition(
        name=found.name, version=DefinitionVersion(found.version), content=content, created_time=Instant(1)
    )


async def test_registration_prefers_the_stored_definition() -> None:
    new = resolved(definition(TRIP))
    source = pb.SagaDefinition.FromString(new.content)
    for call in (each for step in source.steps for each in (step.action, step.compensation, step.lookup)):
        if call.HasField("retry"):
            call.retry.ClearField("maximum_requested_delay")
    old, ledger = resolved(source), MemoryLedger()
    await ledger.open(NODE, plans=plan_of)
    known = KnownDefinitions(ledger=ledger, catalog=Catalog())
    assert await known.prefer_stored(new) == new
    await known.register(old, make_default=True)
    kept = await known.prefer_stored(new)
    assert kept.version == old.version != new.version
    assert {step.action.retry.maximum_requested_delay_us for step in known.compiled(kept).plan.steps} == {0}
    await known.register(new, make_default=True)
    assert await known.prefer_stored(new) == new
