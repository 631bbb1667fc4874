"""Rehearses the recipes of docs/guides/existing-apis.md against a mock. It runs beside that guide's files."""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import disks
import grpc
import labels
from cloud_pb2 import Bucket
from cloud_pb2_grpc import CloudServicer, add_CloudServicer_to_server
from google.longrunning.operations_pb2 import Operation
from google.rpc.code_pb2 import Code
from google.rpc.error_details_pb2 import ErrorInfo

from amends import Rejected, RunningSaga, Service
from amends.testing import Rehearsal, run

recipes = Service("cloud.Recipes", barrier=False)
OPERATION_ERRORS = {
    "create/create-fails": Code.FAILED_PRECONDITION,
    "create/fails-at-once": Code.FAILED_PRECONDITION,
    "create/preempted": Code.ABORTED,
    "create/taken-late": Code.ALREADY_EXISTS,
    "delete/delete-fails": Code.FAILED_PRECONDITION,
    "delete/missing-late": Code.NOT_FOUND,
}


class Cloud(CloudServicer):
    """A resource's name selects one of the answers that AIP-133, AIP-135 and AIP-151 allow, or a stale one."""

    def __init__(self):
        self.resources = {name: Bucket(name=name, label="theirs") for name in ("taken", "taken-late")}
        self._calls = Counter()

    def forget(self, name):
        self.resources.pop(name, None)
        self._calls.clear()

    def _count(self, *call):
        self._calls[call] += 1
        return self._calls[call]

    def _check_delete(self, name, context):
        attempt = self._count("delete", name)
        if name == "vanishes":
            self.resources.pop(name, None)
        if name not in self.resources or name == "undeletable" or (name == "stale-delete" and attempt <= 2):
            context.abort(grpc.StatusCode.NOT_FOUND, "no such resource")
        if name == "lost-delete":
            del self.resources[name]
            context.abort(grpc.StatusCode.UNAVAILABLE, "the reply is lost")
        if name == "busy" and attempt <= 15:
            context.abort(grpc.StatusCode.ABORTED, "another operation is running")
        if name == "in-use":
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the resource has children")

    def CreateBucket(self, request, context):
        if request.name in self.resources:
            context.abort(grpc.StatusCode.ALREADY_EXISTS, "the bucket exists")
        self.resources[request.name] = request
        return request

    def GetBucket(self, request, context):
        is_stale = request.name == "stale-get" and self._count("get", request.name) <= 2
        if request.name not in self.resources or is_stale:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such bucket")
        return self.resources[request.name]

    def DeleteBucket(self, request, context):
        self._check_delete(request.name, context)
        return self.resources.pop(request.name)

    def CreateDisk(self, request, context):
        if request.name == "taken":
            context.abort(grpc.StatusCode.ALREADY_EXISTS, "the disk exists")
        return self._start("create", request.name)

    def DeleteDisk(self, request, context):
        self._check_delete(request.name, context)
        return self._start("delete", request.name)

    def GetOperation(self, request, context):
        """An operation ends at its second poll. One that was done at once has no name."""
        verb, _, disk = request.name.partition("/")
        poll = self._count("poll", request.name)
        is_stale = disk == "stale-poll" and poll <= 2
        if not disk or is_stale or (disk == "expires" and poll > 2) or request.name == "delete/unknown-operation":
            context.abort(grpc.StatusCode.NOT_FOUND, "no such operation")
        return Operation(name=request.name) if poll == 1 else self._end(verb, disk)

    def _start(self, verb, disk):
        return self._end(verb, disk) if disk.endswith("at-once") else Operation(name=f"{verb}/{disk}")

    def _end(self, verb, disk):
        code = OPERATION_ERRORS.get(f"{verb}/{disk}", Code.OK)
        if verb == "create" and code in (Code.OK, Code.ABORTED):
            self.resources[disk] = disk
        if verb == "delete" and code in (Code.OK, Code.NOT_FOUND):
            self.resources.pop(disk)
        operation = Operation(done=True, error={"code": code} if code else None)
        if code:  # AIP-193 gives every error a reason of the API's own.
            operation.error.details.add().Pack(ErrorInfo(reason="BACKEND_ERROR"))
        return operation


@recipes.saga(timeout=timedelta(hours=2))
async def roll_back(saga: RunningSaga, recipe: str, name: str) -> None:
    helpers = {"label": labels.create_own_bucket, "disk": disks.create_disk}
    await helpers[recipe](saga, name)
    raise Rejected("a later step has failed", reason="LATER")


async def rehearse():
    async with Rehearsal({"cloud": [cloud], "app": [recipes, labels.cleanup, disks.disks]}) as rehearsal:
        for case in sys.argv[1:]:
            recipe, name = case.split(":")
            end = await rehearsal.run(roll_back(recipe, name))
            state = "exists" if name in cloud.resources else "absent"
            doubt = " unproven" if getattr(end, "unproven", False) else ""
            sys.stdout.write(f"{case} {type(end).__name__} {end.failure.reason} {state}{doubt}\n")
            if name not in ("taken", "taken-late"):
                cloud.forget(name)
    assert not rehearsal.warnings


cloud = Cloud()
server = grpc.server(ThreadPoolExecutor(1))
add_CloudServicer_to_server(cloud, server)
server.add_insecure_port("127.0.0.1:7300")
server.start()
run(rehearse)
server.stop(None).wait()
