"""A saga that gives a team a role, a lease and two keys in etcd, and an audit of what etcd holds."""

import subprocess
import sys
import tempfile
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import grpc
import pytest
from grpc import StatusCode

from amends import Codes, Guarantee, OnUnknown, Rejected, Retry, RunningSaga, Service, method

# The proto is not in tests/protos, because etcd's names break the lint rules there.
with tempfile.TemporaryDirectory() as output, pytest.MonkeyPatch.context() as patch:
    paths = [f"--proto_path={Path(__file__).parent}", f"--python_out={output}", f"--grpc_python_out={output}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *paths, "etcd_subset.proto"], check=True)
    patch.syspath_prepend(output)
    pb = import_module("etcd_subset_pb2")
    rpc = import_module("etcd_subset_pb2_grpc")

Range = method(rpc.KVServicer.Range, pb.Key, pb.Entries)
Put = method(rpc.KVServicer.Put, pb.NewEntry, pb.Reply)
DeleteRange = method(rpc.KVServicer.DeleteRange, pb.Key, pb.Reply)
LeaseGrant = method(rpc.LeaseServicer.LeaseGrant, pb.NewLease, pb.Reply)
LeaseRevoke = method(rpc.LeaseServicer.LeaseRevoke, pb.LeaseId, pb.Reply)
RoleAdd = method(rpc.AuthServicer.RoleAdd, pb.NewRole, pb.Reply)
RoleDelete = method(rpc.AuthServicer.RoleDelete, pb.RoleName, pb.Reply)

DELAY = timedelta(milliseconds=10)
OPTIONS = {
    "guarantee": Guarantee.KEY,
    "on_unknown": OnUnknown.COMPENSATE,  # The names are new, so no other owner can have them.
    "retry": Retry(initial_delay=DELAY, maximum_attempts=3),
    "compensation_retry": Retry(initial_delay=DELAY, maximum_refusal_count=2),
}
# The names are new, so "it exists" can only mean that the proxy has repeated the request.
EXISTS = Codes(removed_rejected=[StatusCode.FAILED_PRECONDITION])
sagas = Service("teams.Provisioning", barrier=False)
stubs = SimpleNamespace(auth=None)  # The test sets it when etcd runs.


@sagas.step(read_only=True)
async def find_role(name: str) -> pb.Reply:
    try:
        await stubs.auth.RoleGet(pb.RoleName(role=name), timeout=30)
    except grpc.RpcError as error:
        if error.code() == StatusCode.FAILED_PRECONDITION:
            raise Rejected("no such role", code=StatusCode.NOT_FOUND) from error
        raise
    return pb.Reply()


@sagas.saga(timeout=timedelta(minutes=10))
async def provision(saga: RunningSaga, team: int, is_approved: bool) -> None:
    await saga.call(
        RoleAdd(name=f"team-{team}"),
        codes=Codes(already_done=[StatusCode.FAILED_PRECONDITION]),
        lookup=find_role(f"team-{team}"),
        compensation=RoleDelete(role=f"team-{team}"),
        nothing_to_undo_codes=[StatusCode.FAILED_PRECONDITION],
        **OPTIONS,
    )
    await saga.call(LeaseGrant(id=team, seconds=3600), codes=EXISTS, compensation=LeaseRevoke(id=team), **OPTIONS)

    quota = b"%d/quota" % team
    await saga.call(Put(key=quota, value=b"10"), compensation=DeleteRange(key=quota), **OPTIONS)

    plan = b"%d/plan" % team
    old = await saga.call(Range(key=plan), read_only=True, retry=OPTIONS["retry"])
    restore = Put(key=plan, value=old.entries[0].value, lease=0)
    await saga.call(Put(key=plan, value=b"trial", lease=team), compensation=restore, **OPTIONS)

    if not is_approved:
        raise Rejected("the team is not approved")


class Holdings(NamedTuple):
    has_role: bool
    has_lease: bool
    quota: list[bytes]
    plan: list[bytes]


BEFORE = Holdings(has_role=False, has_lease=False, quota=[], plan=[b"free"])
PROVISIONED = Holdings(has_role=True, has_lease=True, quota=[b"10"], plan=[b"trial"])


async def add_team(channel, team):
    await rpc.KVStub(channel).Put(pb.NewEntry(key=b"%d/plan" % team, value=b"free"), wait_for_ready=True, timeout=60)


async def audit(channel, team):
    async def values(name):
        found = await rpc.KVStub(channel).Range(pb.Key(key=b"%d/%s" % (team, name)))
        return [entry.value for entry in found.entries]

    roles = await rpc.AuthStub(channel).RoleList(pb.Reply())
    lease = await rpc.LeaseStub(channel).LeaseTimeToLive(pb.LeaseId(id=team))
    return Holdings(f"team-{team}" in roles.names, lease.seconds > 0, await values(b"quota"), await values(b"plan"))
