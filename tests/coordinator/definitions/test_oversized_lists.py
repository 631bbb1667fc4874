"""Oversized lists are refused before their entries are checked."""

import pytest

from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve

pytestmark = pytest.mark.unit

OWNERS = {
    "steps": lambda definition: definition,
    "on_compensated": lambda definition: definition,
    "after": lambda definition: definition.steps.add(),
    "bindings": lambda definition: definition.steps.add().action.request,
    "file": lambda definition: definition.descriptors,
    "message_type": lambda definition: definition.descriptors.file.add(),
    "field": lambda definition: definition.descriptors.file.add().message_type.add(),
}


@pytest.mark.parametrize("name", OWNERS)
def test_count_is_the_only_violation(name):
    owner = OWNERS[name](definition := SagaDefinition())
    empty_entry = bytes([owner.DESCRIPTOR.fields_by_name[name].number << 3 | 2, 0])
    owner.MergeFromString(empty_entry * 250_000)
    with pytest.raises(InvalidDefinitionError, match=r"got 250000|more than 200000 entries") as refused:
        resolve(definition)
    assert len(refused.value.faults) == 1
