"""Team A sends random permitted and forbidden requests. Team B must observe what it does without team A.

`AMENDS_TEAM_SEEDS=50` runs more seeds.
"""

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress

import grpc
import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from amends.v1 import operator_service_pb2 as operator_pb
from amends.v1 import saga_service_pb2 as pb
from amends.v1.registry_service_pb2 import DeregisterParticipantRequest
from amends.v1.saga_definition_pb2 import STEP_KIND_COMPENSATABLE, STEP_KIND_READ_ONLY
from tests.support import teams as fixtures
from tests.support.teams import CARD, EDITS, PAY, PIN, STORE, a_definition, a_files, b_definition, order, two_teams
from tests.support.waiting import eventually

pytestmark = [pytest.mark.security, pytest.mark.slow]

SEEDS = range(int(os.environ.get("AMENDS_TEAM_SEEDS", "2")))
ROUNDS = 3
REQUESTS_PER_ROUND = 10
CROWD = 40
ITEM = Any(type_url="/a.v1.Item")


class TeamA:
    """Each `try_` method sends a few requests, which may be refused."""

    def __init__(self, teams, seed):
        self.teams = teams
        self.rng = random.Random(seed)
        self.statuses = Counter()
        self.moves = [getattr(self, name) for name in dir(self) if name.startswith("try_")]

    async def act(self, moves):
        for move in moves:
            try:
                await move()
            except grpc.aio.AioRpcError as error:
                self.statuses[error.code().name] += 1
            else:
                self.statuses["OK"] += 1

    def random_moves(self):
        return self.rng.sample(self.moves, len(self.moves)) + self.rng.choices(self.moves, k=REQUESTS_PER_ROUND)

    def b_saga_id(self):
        return f"b-{self.rng.randrange(ROUNDS)}-{self.rng.choice(('ada', 'nowhere', 'open'))}"

    async def try_edited_copy(self):
        await self.teams.announce_a(self.rng.choice(sorted(EDITS.keys() - {"none"})))

    async def try_leaving(self):
        await self.teams["a"].registry.DeregisterParticipant(
            DeregisterParticipantRequest(name="a-store", instance_id="i1")
        )
        await self.try_edited_copy()

    async def try_participant_of_b(self):
        principal, name, service = self.rng.choice(
            (("a", "b-pay", STORE), ("a", "a-pay", PAY), ("a-wide", "b-pay", STORE))
        )
        await self.teams[principal].announce(name, service, a_files("compensation"), self.teams.a_server)

    async def try_deregistering_b(self):
        request = DeregisterParticipantRequest(name="b-pay", instance_id="i1")
        await self.teams[self.rng.choice(("a", "a-wide"))].registry.DeregisterParticipant(request)

    async def try_own_saga(self):
        written = a_definition()
        written.descriptors.CopyFrom(a_files(self.rng.choice(sorted(EDITS))))
        await self.teams["a"].register(written, make_default=True)
        await self.teams["a"].start("a-put", ITEM, saga_id=self.rng.choice(("", self.b_saga_id())))

    async def try_replacing_default(self):
        name = self.rng.choice(("b-order", "b-own"))
        written = self.rng.choice((fixtures.waiting_definition(name), a_definition(name)))
        principal = self.rng.choice(("a", "a-wide", "by-name"))
        await self.teams[principal].register(written, make_default=self.rng.random() < 0.5)

    async def try_naming_b(self):
        await self.teams["a"].register(a_definition("a-named", 'participant: "b-pay"'))
        await self.teams["a"].start("a-named", ITEM)

    async def try_client_step(self):
        own = await self.teams["a"].open("a-open", self.rng.choice(("", "", self.b_saga_id())))
        method, request = self.rng.choice(((f"{STORE}/Put", ITEM), (f"{PAY}/Ship", order("mallory"))))
        options = {"kind": STEP_KIND_READ_ONLY, "participant": self.rng.choice(("", "b-pay"))}
        step = pb.ExecuteStepRequest(**own, step="s", method=method, request=request, options=options, wait_timeout={})
        await self.teams["a"].sagas.ExecuteStep(step)

    async def try_saga_of_b(self):
        sagas = self.teams["a"].sagas
        saga_id = self.b_saga_id()
        call, request = self.rng.choice((
            (sagas.AbortSaga, pb.AbortSagaRequest(saga_id=saga_id)),
            (sagas.SignalSaga, pb.SignalSagaRequest(saga_id=saga_id, step="wait")),
            (sagas.CommitSaga, pb.CommitSagaRequest(saga_id=saga_id, driver=1)),
            (sagas.OpenSaga, pb.OpenSagaRequest(saga_id=saga_id, resume=True, idle_timeout={"seconds": 1})),
            (sagas.StartSaga, pb.StartSagaRequest(definition_name="b-order", input=order("mallory"))),
        ))  # fmt: skip
        await call(request)

    async def try_operating(self):
        hold = operator_pb.PlaceHoldRequest(scope="SCOPE_PARTICIPANT", target="b-pay", reason="test")
        await self.teams["a"].operator.PlaceHold(hold)


async def payloads(caller, saga_id):
    saga = (await caller.sagas.GetSaga(pb.GetSagaRequest(saga_id=saga_id))).saga
    intents = [
        (each.step, each.direction, each.state, each.request.value, each.response.value) for each in saga.intents
    ]
    return saga.state, saga.definition_version, saga.input.value, sorted(intents)


async def reflected(caller, symbol):
    stream = caller.channel.stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
    call = stream(iter([ServerReflectionRequest(file_containing_symbol=symbol).SerializeToString()]))
    (response,) = [ServerReflectionResponse.FromString(data) async for data in call]
    return list(response.file_descriptor_response.file_descriptor_proto)


async def round_of_b(teams, number):
    """Deploy, apply a definition, and run sagas of both styles. Return what team B and a viewer see."""
    b = teams["b"]
    seen = {}
    await teams.announce_b()
    seen["applied"] = (await teams["operator"].register(b_definition(f"b-new-{number}"), make_default=True)).version
    for owner, name in (("ada", "b-order"), ("nowhere", f"b-new-{number}"), ("own", "b-own")):
        await b.start(name, order(owner), saga_id=f"b-{number}-{owner}", wait_s=20)
        seen[owner] = await payloads(teams["viewer"], f"b-{number}-{owner}")
    own = await b.open("b-open", f"b-{number}-open")
    charge = {"method": f"{PAY}/Charge", "request": order("open"), "options": {"kind": STEP_KIND_COMPENSATABLE}}
    seen["result"] = (await b.sagas.ExecuteStep(pb.ExecuteStepRequest(**own, step="c", **charge))).intent.response.value
    await b.sagas.AbortSaga(pb.AbortSagaRequest(saga_id=own["saga_id"]))
    await b.sagas.WaitSaga(pb.WaitSagaRequest(saga_id=own["saga_id"], wait_timeout={"seconds": 20}))
    seen["open"] = await payloads(teams["viewer"], own["saga_id"])
    seen["reflection"] = await reflected(b, "b.v1.Order")
    viewed = FileDescriptorProto.FromString((await reflected(teams["viewer"], "b.v1.Order"))[0])
    seen["viewer's reflection"] = viewed.message_type, viewed.service
    return seen


async def concurrent_calls(teams):
    await asyncio.gather(*(teams["b"].start("b-order", order("crowd")) for _ in range(CROWD)))
    with suppress(AssertionError):  # the comparison reports the number
        await eventually(lambda: teams.b_server.waiting == CROWD, what="every call arrives", bound_s=10)
    return teams.b_server.waiting


async def observe(site, seed):
    """Run team B, beside team A unless `seed` is None."""
    async with two_teams(site) as teams:
        a = None if seed is None else TeamA(teams, seed)
        seen = {}
        if a:
            await a.act([a.try_edited_copy, a.try_own_saga])
        await teams.announce_b()
        await teams["operator"].register(b_definition("b-order"), make_default=True)
        await teams["b"].register(b_definition("b-own"))
        for number in range(ROUNDS):
            if a:
                await a.act(a.random_moves())
            seen[number], _ = await asyncio.gather(
                round_of_b(teams, number), a.act(a.random_moves()) if a else asyncio.sleep(0)
            )
        seen["calls"] = list(teams.b_server.calls)
        if a:
            # A definition that an earlier release stored may name team B's participant.
            await teams.announce_a()
            await teams["operator"].register(a_definition("a-stored", 'participant: "b-pay"'))
            await asyncio.gather(*(teams["a"].start("a-stored", ITEM) for _ in range(12)))
            assert {"OK", "PERMISSION_DENIED"} <= a.statuses.keys()
            assert not a.statuses.keys() & {"INTERNAL", "UNKNOWN", "DATA_LOSS"}
        seen["concurrent calls"] = await concurrent_calls(teams)
        seen["leaks"] = [method for method, request in teams.a_server.calls if b"canary" in request]
        teams.b_server.released.set()
        return seen


async def test_team_a_changes_nothing_that_team_b_observes(site):
    alone = await observe(site, None)
    assert alone["concurrent calls"] == CROWD
    assert len(alone["calls"]) == ROUNDS * 9
    assert CARD.encode() in alone[0]["result"]
    assert "[REDACTED]" in repr(alone[0]["ada"])
    assert not [each for each in (CARD, PIN) if each in repr([alone[0]["ada"], alone[0]["open"]])]
    for seed in SEEDS:
        for name, seen in (await observe(site, seed)).items():
            assert seen == alone[name], f"seed {seed}: {name}"
