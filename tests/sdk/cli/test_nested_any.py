"""The JSON of a payload with an `Any` whose type its own step does not have."""

import pytest
from google.longrunning.operations_pb2 import ListOperationsResponse, Operation
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor_pool import Default

from amends._payloads.any_json import payload_json
from amends.cli.operator.payloads import SagaEncoder
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Saga
from tests.support.api.samples import files_of
from timeline.v1.timeline_pb2 import DoResponse

pytestmark = pytest.mark.version_matrix

UNKNOWN = Any(type_url="type.googleapis.com/vendor.Progress", value=b"\x08\x01")
UNKNOWN_JSON = {"@type": UNKNOWN.type_url, "base64": "CAE="}


class Templates:
    """A coordinator on which only the step "create" has the type of the operation's result."""

    async def definition(self, _name, version):
        kind = DoResponse if version == "create" else Operation
        return SagaDefinition(descriptors=files_of(kind.DESCRIPTOR.file))


async def test_polled_operation_is_decoded_with_the_types_of_other_steps():
    operation = Operation(name="op-1", done=True, metadata=UNKNOWN)
    operation.response.Pack(DoResponse(effect_id="disk-1"))
    saga = Saga(client_driven=True)
    saga.intents.add(step="create", template_version="create")
    saga.intents.add(step="poll", template_version="poll").response.Pack(operation)

    shown = await SagaEncoder(Templates()).to_dict(saga)

    assert shown["intents"][1]["response"] == {
        "@type": "type.googleapis.com/google.longrunning.Operation",
        "name": "op-1",
        "done": True,
        "metadata": UNKNOWN_JSON,
        "response": {"@type": "type.googleapis.com/timeline.v1.DoResponse", "effectId": "disk-1"},
    }


def test_unknown_type_in_a_list_hides_no_other_field():
    failed = Operation(error={"code": 9, "details": [UNKNOWN]})
    payload = Any()
    payload.Pack(ListOperationsResponse(operations=[failed, Operation(name="op-2")]))

    shown = payload_json(payload, Default())

    assert shown["operations"] == [{"error": {"code": 9, "details": [UNKNOWN_JSON]}}, {"name": "op-2"}]
