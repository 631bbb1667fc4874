"""A family costs as much as its definitions, or is refused by the stated limit before its copies fill the memory."""

import json
import tracemalloc
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta

import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.json_format import MessageToJson
from typer.testing import CliRunner

from amends import Committed, DefinitionError, Saga, Service
from amends._definition.declared import children
from amends._protocol.definitions.child_sagas import REGISTRATION_LIMIT_BYTES
from amends.cli.app import app
from amends.cli.commands.check import checked_definition, checked_together
from amends.cli.commands.targets import Candidate
from amends.testing import FaultMatrix, Rehearsal, run
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.definitions.validation.registration import resolve
from amends_coordinator.grpc_api.server import MESSAGE_LIMIT_BYTES

service = Service("children.Size", barrier=False)


@dataclass
class Job:
    name: str


@service.step
async def work(job: Job) -> None:
    del job


def family(generations, width):
    saga = Saga("leaf", input=Job)
    saga.retriable("work", work(saga.input))
    for generation in range(generations):
        child = saga
        saga = Saga(f"generation-{generation}", input=Job)
        for index in range(width):
            saga.retriable(f"child_{index}", child(saga.input))
    return saga


@pytest.mark.slow
@pytest.mark.parametrize(("generations", "width"), [(5, 3), (8, 3), (8, 64)])
def test_an_oversized_family_is_refused_by_the_stated_limit(generations, width):
    saga = family(generations, width)
    tracemalloc.start()
    try:
        with pytest.raises(DefinitionError, match="exceed the limit of 3000000 bytes"):
            saga.definition()
        assert tracemalloc.get_traced_memory()[1] < 50 << 20
    finally:
        tracemalloc.stop()
    with pytest.raises(DefinitionError, match="3000000 bytes"):
        FaultMatrix(saga, input=Job("a"), world=nullcontext).cases()


@pytest.mark.slow
@pytest.mark.virtual_time
def test_a_family_within_the_limit_runs():
    async def main():
        async with Rehearsal({"worker": [service]}) as rehearsal:
            return await rehearsal.run(family(4, 3), Job("a"))

    assert isinstance(run(main), Committed)


def test_the_sdk_counts_no_more_than_registration_does():
    sent = family(1, 2).definition()
    assert children._stored_bytes(sent) <= resolve(sent).ByteSize() < sent.ByteSize()
    assert REGISTRATION_LIMIT_BYTES == MESSAGE_LIMIT_BYTES


def test_a_descendant_on_several_paths_is_explained_once():
    sagas = [Saga("leaf", input=Empty)]
    sagas[0].sleep("rest", timedelta(seconds=1))
    for generation in range(3):
        below = sagas
        sagas = [Saga(f"{name}{generation}", input=Empty) for name in "ab"]
        for saga in sagas:
            for child in below:
                saga.read_only(child.name, child(Empty()))

    def names(explanation):
        return [explanation.name, *(name for child in explanation.children for name in names(child))]

    assert names(checked_definition(sagas[0].definition(), "").explanation) == ["a2", "a1", "a0", "leaf", "b0", "b1"]


def by_name(name, child, width):
    steps = [
        pb.Step(name=f"child_{index}", kind=pb.STEP_KIND_RETRIABLE, action=pb.Call(saga=pb.SagaDefinition(name=child)))
        for index in range(width)
    ]
    return pb.SagaDefinition(name=name, input_type="google.protobuf.Empty", steps=steps)


def leaf_with_unused_file(size_bytes):
    leaf = pb.SagaDefinition(name="g0", input_type="google.protobuf.Empty")
    leaf.steps.add(name="rest").sleep.FromSeconds(1)
    leaf.descriptors.file.add(name="unused.proto").message_type.add(name="X" * size_bytes)
    return leaf


@pytest.mark.exhaustive
def test_json_definitions_that_name_each_other_are_refused_by_the_limit(tmp_path):
    leaf = family(0, 0).definition()
    leaf.name = "g0"
    leaf.input_type = "google.protobuf.Empty"
    leaf.steps[0].action.ClearField("request")
    leaf.steps[0].action.request.bindings.add(target="name", saga=pb.SAGA_FIELD_SAGA_ID)
    definitions = [leaf, *(by_name(f"g{number + 1}", f"g{number}", 3) for number in range(8))]
    for each in definitions:
        (tmp_path / f"{each.name}.json").write_text(MessageToJson(each))

    result = CliRunner().invoke(app, ["check", "--json", *map(str, sorted(tmp_path.iterdir()))])

    reports = json.loads(result.stdout)["definitions"]
    assert [bool(each["faults"]) for each in reports] == [False] * 5 + [True] * 4
    assert all("exceed 3000000 bytes" in json.dumps(each["faults"]) for each in reports[5:])


def test_unused_files_of_named_children_do_not_count():
    definitions = [leaf_with_unused_file(1 << 20), by_name("g1", "g0", 5)]
    _, parent = checked_together([Candidate("", each.name, each) for each in definitions], None)
    assert parent.faults == ()
    assert parent.warnings == ()
    assert parent.definition.ByteSize() < REGISTRATION_LIMIT_BYTES
