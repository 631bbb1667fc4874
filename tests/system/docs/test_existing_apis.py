"""Runs the guide to APIs that a team cannot change. tests/system/sagas/etcd tries its advice on etcd."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import UUID

import grpc
import pytest
from google.protobuf.wrappers_pb2 import StringValue

from tests.support.docs.pages import DOCS

pytestmark = pytest.mark.slow

GUIDE = DOCS / "guides" / "existing-apis.md"


def test_static_participant_is_retried_and_looked_up_with_one_name(terminal):
    names = []

    @grpc.unary_unary_rpc_method_handler
    def create(request, context):
        names.append(StringValue.FromString(request).value)  # Field 1 of Bucket.
        code = grpc.StatusCode.UNAVAILABLE if len(names) == 1 else grpc.StatusCode.ALREADY_EXISTS
        context.abort(code, "the bucket has been created")

    @grpc.unary_unary_rpc_method_handler
    def get(request, context):
        names.append(StringValue.FromString(request).value)
        return b""

    service = grpc.method_handlers_generic_handler("cloud.v1.Cloud", {"CreateBucket": create, "GetBucket": get})
    server = grpc.server(terminal.enter_context(ThreadPoolExecutor(1)), handlers=[service])
    server.add_insecure_port(terminal.address(7300))
    server.start()
    terminal.callback(lambda: server.stop(None).wait())

    jobs = terminal.follow(GUIDE)

    assert names == [names[0]] * 3
    assert UUID(names[0].removeprefix("acme-")).version == 5
    assert "check the declaration" not in jobs["amends dev &"].output


@pytest.mark.expects_warning("status-is-no-rejection")  # The mock answers ABORTED for a busy disk.
@pytest.mark.invariant("S4")
def test_recipes_delete_only_their_own_resources_and_get_no_warning(terminal):
    terminal.copy(GUIDE)
    terminal.write("cloud_mock.py", Path(__file__).with_name("cloud_mock.py").read_text("utf-8"))
    terminal.run("amends generate cloud.proto")
    expected = [
        "label:free Compensated LATER absent",
        "label:taken Compensated NAME_TAKEN exists unproven",
        "label:stale-get Compensated LATER absent",
        "label:stale-delete Compensated LATER absent",
        "label:undeletable CompensationFailed LATER exists",
        "label:lost-delete Compensated LATER absent unproven",
        "label:vanishes Compensated LATER absent unproven",
        "disk:data Compensated LATER absent",
        "disk:done-at-once Compensated LATER absent",
        "disk:stale-poll Compensated LATER absent",
        "disk:expires CompensationFailed LATER exists",
        "disk:taken Compensated ALREADY_EXISTS exists",
        "disk:taken-late Compensated ALREADY_EXISTS exists",
        "disk:create-fails Compensated FAILED_PRECONDITION absent",
        "disk:fails-at-once Compensated BACKEND_ERROR absent",
        "disk:preempted Compensated ABORTED absent",
        "disk:busy Compensated LATER absent",
        "disk:stale-delete Compensated LATER absent",
        "disk:lost-delete Compensated LATER absent",
        "disk:vanishes Compensated LATER absent",
        "disk:missing-late CompensationFailed LATER absent",
        "disk:unknown-operation CompensationFailed LATER exists",
        "disk:in-use CompensationFailed LATER exists",
        "disk:delete-fails CompensationFailed LATER exists",
    ]

    # Only stdout is compared, because gRPC may log a GOAWAY to stderr when the mock stops.
    cases = " ".join(line.split()[0] for line in expected)
    terminal.run(f"python cloud_mock.py {cases} > outcomes.txt")

    assert (terminal.folder / "outcomes.txt").read_text("utf-8").splitlines() == expected
