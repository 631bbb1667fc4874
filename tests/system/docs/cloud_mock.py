"""Rehearses the recipes of docs/guides/existing-apis.md against a mock. It runs beside that guide's files."""

import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import disks
import grpc
import labels
import names
from cloud_pb2 import Bucket
from cloud_pb2_grpc import CloudServicer, add_CloudServicer_to_server
from google.longrunning.operations_pb2 import Operation

from amends import Rejected, RunningSaga, Service
from amends.testing import Rehearsal, run

recipes = Service("cloud.Recipes", barrier=False)


class Cloud(CloudServicer):
    """An operation ends at its second poll, and fails if its disk is named after it."""

    def __init__(self):
        self.resources = {"taken": Bucket(name="taken", label="theirs")}
        self._polled = set()

    def CreateBucket(self, request, context):
        if request.name in self.resources:
            context.abort(grpc.StatusCode.ALREADY_EXISTS, "the bucket exists")
        self.resources[request.name] = request
        return request

    def GetBucket(self, request, context):
        if request.name not in self.resources:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such bucket")
        return self.resources[request.name]

    def DeleteBucket(self, request, context):
        return self.resources.pop(request.name)

    def CreateDisk(self, request, context):
        return Operation(name=f"create/{request.name}")

    def DeleteDisk(self, request, context):
        return Operation(name=f"delete/{request.name}")

    def GetOperation(self, request, context):
        verb, disk = request.name.split("/")
        if request.name not in self._polled:
            self._polled.add(request.name)
            return Operation(name=request.name)
        if disk == f"{verb}-fails":
            return Operation(name=request.name, done=True, error={"code": 9, "message": "no quota"})

        if verb == "create":
            self.resources[disk] = disk
        else:
            del self.resources[disk]
        return Operation(name=request.name, done=True)


@recipes.saga(timeout=timedelta(hours=2))
async def roll_back(saga: RunningSaga, recipe: str, name: str) -> None:
    helpers = {"read": names.require_free_name, "label": labels.create_own_bucket, "disk": disks.create_disk}
    await helpers[recipe](saga, name)
    raise Rejected("a later step has failed", reason="LATER")


async def rehearse():
    async with Rehearsal({"cloud": [cloud], "app": [recipes, labels.cleanup, disks.disks]}) as rehearsal:
        for case in sys.argv[1:]:
            recipe, name = case.split(":")
            end = await rehearsal.run(roll_back(recipe, name))
            state = "exists" if name in cloud.resources else "absent"
            sys.stdout.write(f"{case} {type(end).__name__} {end.failure.reason} {state}\n")
    assert not rehearsal.warnings


cloud = Cloud()
server = grpc.server(ThreadPoolExecutor(1))
add_CloudServicer_to_server(cloud, server)
server.add_insecure_port("127.0.0.1:7300")
server.start()
run(rehearse)
server.stop(None).wait()
