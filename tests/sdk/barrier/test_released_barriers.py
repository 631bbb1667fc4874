"""Sagas end truthfully with today's barrier and the previous release's, in Python and Go (S4).

The rows that the barriers of every release have written stay readable.

A proxy registers as the participant and loses calls. The points service never declines, so here a spend that leaves no
points counts as declined, and the tests check that it is not given back.
"""

import asyncio
import uuid
from contextlib import asynccontextmanager, closing

import grpc
import pytest
import pytest_asyncio

from amends import Committed, Compensated, CompensationFailed, Retry, Saga, SagaClient, is_set, method, not_
from amends.v1 import annotations_pb2, saga_pb2
from amends.v1.registry_service_pb2 import DeregisterParticipantRequest, RegisterParticipantRequest
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from points.v1.points_pb2 import SpendRequest, SpendResponse
from points.v1.points_pb2_grpc import PointsServiceServicer
from tests.support.barrier.go_points import SOURCES, built, points_process
from tests.support.barrier.points_calls import INITIAL_POINTS, PointsDatabase
from tests.support.dumps import restore_dump
from tests.support.ports import CLOSED_ADDRESS
from tests.support.release import PREVIOUS_RELEASE, RELEASES, python_path, release_tree
from tests.support.scenarios.processes import Process, coordinator
from tests.support.waiting import pause

pytestmark = [
    pytest.mark.compatibility,
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(600),
]

SERVICE = "points.v1.PointsService"
LANGUAGES = ("python", "go")
Spend = method(PointsServiceServicer.Spend, SpendRequest, SpendResponse)


def definition(*, barrier=True, lookup=False, attempts=1, **options):
    """Return a saga of one spend. Without `barrier`, its protos are those from before the service had one."""
    saga = Saga(f"spend_{uuid.uuid4().hex}", input=SpendRequest)
    saga.step(
        "spend",
        Spend(customer_id=saga.input.customer_id, point_count=saga.input.point_count),
        rejected_if=lambda response: not_(is_set(response.left_count)),
        retry=Retry(maximum_attempts=attempts),
        **options,
    )
    found = saga.definition()
    found.steps[0].compensation.method = f"{SERVICE}/GiveBack"
    for each in next(file for file in found.descriptors.file if file.package == "points.v1").service[0].method:
        annotation = each.options.Extensions[annotations_pb2.step]
        annotation.lookup = annotation.lookup if lookup else ""
        annotation.timeout.seconds = 60
        annotation.guarantee = annotation.guarantee if barrier else annotations_pb2.GUARANTEE_KEY
    return found


class Proxy(grpc.GenericRpcHandler):
    """Forwards calls. `first` is what happens to a saga's first call: see `_call`."""

    channel = None
    first = ""
    after_first = None
    """Awaited before the reply to a saga's first call."""
    forgiving = False
    """Turns the rejection of a handler that lacks the stored response into OK, as if it had just returned."""
    undo_keys = None
    """The header `amends-undo-keys` of the last spend."""

    def service(self, details):
        async def call(request, context):
            return await self._call(details.method, request, context)

        return grpc.unary_unary_rpc_method_handler(call)

    async def _call(self, path, request, context):
        if path.endswith("/Spend"):
            self.undo_keys = dict(context.invocation_metadata()).get("amends-undo-keys")

        fault = self.first
        self.first = ""
        hook = self.after_first
        self.after_first = None
        if hook is not None:
            await hook()
        if fault == "run without the barrier and lose the reply":
            self.first = "run without the barrier"
            await context.abort(grpc.StatusCode.UNAVAILABLE, fault)
        if fault == "run without the barrier":
            context.set_trailing_metadata([("amends-abort-bin", b"roll back")])
            return SpendResponse(spend_id="earlier", left_count=1).SerializeToString()
        if fault != "lose the request":
            metadata = [
                pair for pair in context.invocation_metadata() if pair[0].startswith(("amends-", "idempotency"))
            ]
            try:
                call = self.channel.unary_unary(path)(request, metadata=metadata, timeout=60)
                response = await call
            except grpc.aio.AioRpcError as error:
                if self.forgiving and "not made here" in error.details():
                    return b""
                await context.abort(error.code(), error.details(), tuple(error.trailing_metadata()))
            if fault in ("", "roll back"):
                abort = [("amends-abort-bin", b"roll back")] if fault else []
                context.set_trailing_metadata([*await call.trailing_metadata(), *abort])
                return response
        return await context.abort(grpc.StatusCode.UNAVAILABLE, fault)


class ProxiedPoints:
    unproven = None
    """The flag of the last saga."""

    def __init__(self, address, channel, proxy, port, database):
        self.address = address
        self.channel = channel
        self.proxy = proxy
        self.port = port
        self.database = PointsDatabase(database)

    async def play(self, saga, count, first, *, barrier=True, restarts=False, rolls=False, forgiving=False):
        """Return the saga's end and the points that are left.

        `barrier` is what the participant declares. With `restarts`, a new instance registers after the first call.
        With `rolls`, both instances share the address at the first call, and the old one then leaves.
        """
        self.proxy.forgiving = forgiving
        customer = self.database.open_account(saga.name)
        self.proxy.first = first
        await self.register(saga, barrier=barrier, restarts=restarts, rolls=rolls)

        async with SagaClient(self.address) as client:
            async with asyncio.timeout(120):
                end = await client.run(saga.name, SpendRequest(customer_id=customer, point_count=count))
            self.unproven = (await client.get(end.saga_id)).unproven
        return end, self.database.points(customer)

    async def register(self, saga, *, barrier=True, restarts=False, rolls=False):
        """Register the proxy and a saga's definition. `play` explains the options."""
        registration = RegisterParticipantRequest(
            name="points",
            instance={"instance_id": "proxy", "address": f"127.0.0.1:{self.port}"},
            services=[SERVICE],
            descriptors=definition(barrier=barrier).descriptors,
        )
        registry = RegistryServiceStub(self.channel)
        await registry.DeregisterParticipant(DeregisterParticipantRequest(name="points", instance_id="restarted"))
        await registry.RegisterParticipant(registration)
        registration.instance.instance_id = "restarted"
        self.proxy.after_first = (lambda: registry.RegisterParticipant(registration)) if restarts else None
        if rolls:
            await registry.RegisterParticipant(registration)
            leaving = DeregisterParticipantRequest(name="points", instance_id="proxy")
            self.proxy.after_first = lambda: registry.DeregisterParticipant(leaving)
        await SagaServiceStub(self.channel).RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=saga))

    def reuse_rows(self, saga_id):
        """Give a saga's rows to a new id, which then looks as if it had run on another ledger. Return that id."""
        new_id = uuid.uuid4().hex
        with closing(self.database.connect()) as connection, connection:
            rename = "UPDATE amends_barrier SET saga = %(new)s, key = replace(key, saga, %(new)s) WHERE saga = %(old)s"
            connection.execute(rename, {"old": saga_id, "new": new_id})
        return new_id

    async def play_again(self, saga, earlier, count, first):
        """Run a saga on the rows of an earlier one. Return it once it has ended or needs an operator."""
        self.proxy.first = first
        request = SpendRequest(customer_id=saga.name, point_count=count)
        async with SagaClient(self.address) as client, asyncio.timeout(120):
            handle = await client.start(saga.name, request, saga_id=self.reuse_rows(earlier))
            while True:
                found = await client.get(handle.saga_id)
                if found.attention_required or found.HasField("end_time"):
                    return found
                await pause()


@pytest.fixture(scope="module")
def database(postgres):
    name = postgres.create_database()
    with closing(PointsDatabase(postgres.url(name)).connect()) as connection, connection:
        for path in ("amends/sql/tables.sql", "points/tables.sql"):
            connection.execute((SOURCES / path).read_bytes())
    yield postgres.url(name)
    postgres.drop_database(name)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def proxied(tmp_path_factory, database):
    async with proxying(tmp_path_factory.mktemp("coordinator"), database) as points:
        yield points


@asynccontextmanager
async def proxying(folder, database, **settings):
    proxy = Proxy()
    place = coordinator(folder, AMENDS_PARTICIPANT_LEASE_S="300", **settings)
    server = grpc.aio.server(handlers=[proxy])
    port = server.add_insecure_port("127.0.0.1:0")
    await asyncio.gather(server.start(), place.start())
    async with grpc.aio.insecure_channel(place.address) as channel:
        yield ProxiedPoints(place.address, channel, proxy, port, database)
    await asyncio.gather(server.stop(None), place.stop())
    assert "Traceback" not in place.log_text(), place.log_text()


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[(language, version) for language in LANGUAGES for version in ("current", "previous")],
    ids="-".join,
)
async def points_service(request, proxied, database, tmp_path_factory):
    """Put one version of the participant behind the proxy."""
    language, version = request.param
    release = release_tree(PREVIOUS_RELEASE) if version == "previous" else None
    async with serving(language, database, tmp_path_factory.mktemp("participant"), release) as proxied.proxy.channel:
        yield


@asynccontextmanager
async def serving(language, database, folder, release=None):
    if language == "go":
        process = points_process(built(release), database=database, coordinator=CLOSED_ADDRESS, log=folder / "log")
    else:
        environment = {} if release is None else {"PYTHONPATH": python_path(release)}
        process = Process(["tests.support.barrier.points_service", database], environment, folder / "log", forked=True)
    await process.start()
    try:
        async with grpc.aio.insecure_channel(process.address) as channel:
            yield channel
    finally:
        await process.kill()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("count", "first", "left"),
    [
        (5, "lose the reply", INITIAL_POINTS),
        (INITIAL_POINTS, "lose the reply", 0),
        (5, "lose the request", INITIAL_POINTS),
    ],
    ids=["accepted", "declined", "never arrived"],
)
async def test_replay_settles_an_unanswered_action(proxied, points_service, count, first, left):
    end, points = await proxied.play(definition(), count, first)
    assert type(end) is Compensated
    assert not end.unproven
    assert points == left


@pytest.mark.parametrize(("count", "left"), [(INITIAL_POINTS, 0), (5, INITIAL_POINTS)], ids=["declined", "accepted"])
async def test_conditional_compensation_is_tested_or_refused(proxied, points_service, count, left):
    end, points = await proxied.play(definition(at_most_once=True), count, "lose the reply")
    assert type(end) is Compensated
    assert points == left


async def test_barrier_added_later_runs_the_compensation(proxied, points_service):
    """This compensation needs the stored response, so it rejects the call."""
    saga = definition(barrier=False)
    saga.steps[0].compensation.retry.maximum_refusal_count = 1
    end, _ = await proxied.play(saga, 5, "run without the barrier")
    assert isinstance(end, CompensationFailed)
    assert "not made here" in end.dead_letters[0].last_error


def undeclared(**options):
    saga = definition(barrier=False, **options)
    saga.steps[0].compensation.retry.maximum_refusal_count = 1
    return saga


@pytest.mark.parametrize(
    ("first", "deployment"),
    [
        ("run without the barrier", "restarts"),
        ("run without the barrier", "rolls"),
        ("run without the barrier and lose the reply", "restarts"),
    ],
    ids=["restart", "behind a load balancer", "before the lookup"],
)
async def test_undeclared_barrier_added_later_runs_the_compensation(proxied, points_service, first, deployment):
    """The handler runs, and rejects the call because no row holds the action's response."""
    end, _ = await proxied.play(undeclared(lookup=True), 5, first, barrier=False, **{deployment: True})
    assert isinstance(end, CompensationFailed)
    assert "not made here" in end.dead_letters[0].last_error


async def test_annotated_action_keeps_its_row_in_a_weaker_step(proxied, points_service):
    saga = definition(lookup=True)
    saga.steps[0].lookup.method = f"{SERVICE}/FindSpend"
    saga.steps[0].lookup.guarantee = annotations_pb2.GUARANTEE_KEY
    saga.steps[0].compensation.retry.maximum_refusal_count = 1
    end, points = await proxied.play(saga, 5, "roll back", restarts=True)
    assert type(end) is Compensated
    assert not proxied.unproven
    assert points == INITIAL_POINTS


async def test_healthy_undeclared_barrier_supplies_the_stored_response(proxied, points_service):
    end, points = await proxied.play(undeclared(), 5, "roll back", barrier=False)
    assert type(end) is Compensated
    assert not proxied.unproven
    assert points == INITIAL_POINTS


async def test_undo_by_key_after_a_restart_is_proven(proxied, points_service):
    saga = undeclared()
    saga.steps[0].compensation.by_key = True
    end, _ = await proxied.play(saga, 5, "roll back", barrier=False, restarts=True, forgiving=True)
    assert type(end) is Compensated
    assert not end.unproven


async def test_undo_after_a_restart_gets_the_stored_response(proxied, points_service):
    end, points = await proxied.play(undeclared(), 5, "roll back", barrier=False, restarts=True, forgiving=True)
    assert type(end) is Compensated
    assert not end.unproven
    assert points == INITIAL_POINTS


async def test_action_at_an_instance_without_the_declared_barrier_is_not_skipped(proxied, points_service):
    saga = definition()
    saga.steps[0].compensation.retry.maximum_refusal_count = 1
    end, _ = await proxied.play(saga, 5, "run without the barrier", barrier=False)
    assert isinstance(end, CompensationFailed)
    assert "no record" in end.dead_letters[0].last_error


async def test_declared_barrier_without_the_row_refuses(proxied, points_service):
    end, _ = await proxied.play(definition(), 5, "run without the barrier")
    assert "no record" in end.dead_letters[0].last_error


@pytest.mark.parametrize(
    ("saga", "barrier", "expected"),
    [
        ({"barrier": False, "attempts": 2}, True, Committed),
        ({"barrier": False, "lookup": True}, True, Compensated),
        ({"attempts": 2}, False, Committed),
    ],
    ids=["added before the retry", "added before the lookup", "removed"],
)
async def test_changed_barrier_proves_nothing_about_an_unknown_attempt(
    proxied, points_service, saga, barrier, expected
):
    end, _ = await proxied.play(definition(**saga), 5, "lose the request", barrier=barrier)
    assert type(end) is expected
    assert proxied.unproven


@pytest.mark.invariant("S3")
async def test_undone_work_is_not_taken_for_done_under_keys_with_a_name(proxied, points_service, database, tmp_path):
    """A Go barrier that a user copied from 0.12.0 finds the compensation only by `amends-undo-keys`."""
    saga = definition(lookup=True)

    async with proxying(tmp_path, database, AMENDS_LEDGER_NAME="north") as named:
        named.proxy.channel = proxied.proxy.channel
        end, points = await named.play(saga, 5, "roll back")
        assert isinstance(end, Compensated)
        assert points == INITIAL_POINTS
        assert named.proxy.undo_keys == f"north/{end.saga_id}/spend/compensation"

        earlier = end.saga_id
        for first in ("", "lose the request"):
            repeat = await named.play_again(saga, earlier, 5, first)
            reasons = [letter.error_reason for letter in repeat.dead_letters] or [repeat.failure.reason]
            assert reasons in (["HANGING_ACTION"], ["BARRIER_KEY_REUSED"])
            earlier = repeat.saga_id

    assert named.database.points(saga.name) == INITIAL_POINTS


@pytest.mark.sampled(4)
@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("release", RELEASES)
async def test_current_barrier_judges_the_old_rows_of_every_release(
    proxied, release, language, postgres_database, tmp_path, monkeypatch
):
    restore_dump(release, "points", tmp_path, postgres_database)
    monkeypatch.setattr(proxied, "database", PointsDatabase(postgres_database))

    async with serving(language, postgres_database, tmp_path) as channel:
        monkeypatch.setattr(proxied.proxy, "channel", channel)
        for writer in LANGUAGES:
            await assert_judges_rows_of(writer, proxied)


async def assert_judges_rows_of(writer, proxied):
    """S3, S4: the rows are of a spend of 5 points, which stands in one saga and was given back in the other.

    Each saga's id is also the name of its definition and of its customer.
    """
    stands = definition(lookup=True)
    stands.name = f"{writer}_stands"
    undone = definition(lookup=True)
    undone.name = f"{writer}_undone"
    for saga in (stands, undone):
        await proxied.register(saga)

    earlier = stands.name
    for first in ("", "lose the request"):
        other = await proxied.play_again(stands, earlier, 25, first)
        (letter,) = other.dead_letters
        assert other.state == saga_pb2.Saga.STATE_RUNNING
        assert letter.error_reason == "BARRIER_KEY_REUSED"
        assert f"key {other.saga_id}/spend/action" in letter.last_error
        earlier = other.saga_id

    found = await proxied.play_again(stands, earlier, 5, "lose the request")
    assert found.state == saga_pb2.Saga.STATE_COMMITTED
    assert proxied.database.points(stands.name) == INITIAL_POINTS - 5

    await proxied.play_again(stands, found.saga_id, 5, "roll back")
    assert proxied.database.points(stands.name) == INITIAL_POINTS

    earlier = undone.name
    for first in ("", "lose the request"):
        repeat = await proxied.play_again(undone, earlier, 5, first)
        assert repeat.state == saga_pb2.Saga.STATE_COMPENSATED
        assert repeat.failure.reason == "HANGING_ACTION"
        earlier = repeat.saga_id

    assert proxied.database.points(undone.name) == INITIAL_POINTS
