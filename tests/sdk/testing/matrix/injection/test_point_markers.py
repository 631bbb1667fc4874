"""A marker fails before and after the effect, and a proxy otherwise behaves like its fake."""

import copy
import dataclasses
import inspect
import smtplib
from collections.abc import Sized
from contextlib import asynccontextmanager, contextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import httpx
import pytest

from amends._steps.failure_points import listening
from amends.http._failures import point_of
from amends.testing import failure_point, with_failure_points

pytestmark = pytest.mark.unit


@dataclasses.dataclass
class Money:
    cents: int

    def text(self):
        return str(self.cents)

    def __add__(self, other):
        return Money(self.cents + other.cents)


class Charges:
    def __init__(self):
        self.made = []

    def create(self, cents):
        self.made.append(cents)
        return cents

    async def create_async(self, cents):
        return self.create(cents)

    def create_later(self, cents):
        return self.create_async(cents)


class Client:
    class RefusedError(Exception):
        pass

    def __init__(self):
        self.charges = Charges()
        self.balance = Money(1)
        self.v1 = SimpleNamespace(charges=self.charges)

    @property
    def count(self):
        return len(self.charges.made)

    def refuse(self):
        raise self.RefusedError

    @contextmanager
    def connect(self):
        yield self.charges

    @asynccontextmanager
    async def connect_async(self):
        yield self.charges

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def __len__(self):
        return self.count


@contextmanager
def failing(name="", *, after=False):
    """Fail one point with its first error, and yield the points that were reached."""
    points = []

    def listen(point):
        def fail():
            if point.name == name:
                raise point.failures[0].error()

        points.append(point)
        return fail if after else fail()

    with listening(listen):
        yield points


def in_connection(client):
    with client.connect() as connection:
        connection.create(1)


async def in_async_connection(client):
    async with client.connect_async() as connection:
        await connection.create_async(1)


def in_block(client):
    with failure_point("block"):
        client.charges.made.append(1)


async def in_async_block(client):
    async with failure_point("block"):
        client.charges.made.append(1)


@failure_point("block")
async def decorated(client):
    client.charges.made.append(1)


@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("Client.charges.create", lambda client: client.charges.create(1)),
        ("Client.v1.charges.create", lambda client: client.v1.charges.create(cents=1)),
        ("Client.charges.create_async", lambda client: client.charges.create_async(1)),
        ("Client.charges.create_later", lambda client: client.charges.create_later(1)),
        ("Client.connect.create", in_connection),
        ("Client.connect_async.create_async", in_async_connection),
        ("block", in_block),
        ("block", in_async_block),
        ("block", decorated),
    ],
)
def test_point_fails_before_or_after_its_effect(name, use, after):
    client = with_failure_points(Client())

    def call():
        if inspect.iscoroutine(result := use(client)):
            with pytest.raises(StopIteration):
                result.send(None)

    with failing(name, after=after), pytest.raises(TimeoutError) as caught:
        call()
    assert isinstance(caught.value, ConnectionError)
    assert client.count == after
    call()
    assert client.count == after + 1


def test_proxy_behaves_like_the_fake():
    fake = Client()
    client = with_failure_points(fake)
    assert isinstance(client, Client)
    assert isinstance(client, Sized)
    assert not callable(client)
    assert not client
    assert client == fake
    assert repr(client) == repr(fake)
    assert hash(client) == hash(fake)
    assert dir(client) == dir(fake)
    assert client.charges.made is fake.charges.made
    assert client.RefusedError is Client.RefusedError
    assert inspect.iscoroutinefunction(client.charges.create_async)
    assert inspect.signature(client.charges.create) == inspect.signature(fake.charges.create)

    with client as entered:
        assert entered is client

    client.balance += client.balance
    client.same = client.charges
    assert vars(fake)["same"] is fake.charges
    assert dataclasses.asdict(client.balance) == {"cents": 2}

    del client.same
    assert not hasattr(client, "same")

    copy.deepcopy(client).charges.create(1)
    copy.copy(client).charges.create(2)
    assert fake.charges.made == [2]


def test_mocks_keep_their_assertions():
    mock = with_failure_points(MagicMock(send=AsyncMock(return_value=7)), name="mail", methods=["send"])
    with failing() as points, pytest.raises(StopIteration, match="7"):
        mock.send("hello").send(None)
    mock.send.assert_awaited_once_with("hello")
    assert [point.name for point in points] == ["mail.send"]


def test_methods_limits_the_points():
    client = with_failure_points(Client(), methods=["charges.create"])
    with failing() as points:
        client.charges.create(1)
        client.v1.charges.create(1)
        in_connection(client)
    assert [point.name for point in points] == ["Client.charges.create"]


def test_own_error_of_the_fake_is_not_replaced():
    with failing("Client.refuse", after=True), pytest.raises(Client.RefusedError):
        with_failure_points(Client()).refuse()


def test_only_ambiguous_errors_may_follow_the_effect():
    busy = smtplib.SMTPResponseException(421, "busy")
    errors = [httpx.ReadTimeout, httpx.ConnectError, ConnectionRefusedError, httpx.HTTPStatusError]
    with failing() as points, failure_point("mail", error=errors, error_before=busy):
        pass
    failures = points[0].failures
    assert [each.may_follow_effect for each in failures] == [True, False, False, True, False]
    assert [type(each.error()) for each in failures] == [*errors, type(busy)]


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"error": "timeout"}, TypeError, "error= takes an exception"),
        ({"error_before": [KeyboardInterrupt]}, TypeError, "error_before= takes an exception"),
        ({"error": ()}, ValueError, "at least one error"),
        ({"methods": "refuse"}, TypeError, "list of names"),
        ({"methods": ["charges.craete"]}, ValueError, "charges.craete"),
        ({"name": ""}, ValueError, "must not be empty"),
    ],
)
def test_invalid_arguments_are_refused(options, error, message):
    with pytest.raises(error, match=message):
        with_failure_points(Client(), **options)


@pytest.mark.parametrize("path", ["ch_3MqL9x", "17", "0b9f0c1e-aaaa-bbbb-cccc-d9e1f0a2b3c4", "qXzRtYuIoP"])
def test_http_point_is_named_without_ids(path):
    url = httpx.URL(f"https://pay.example:8443/v1/payment_intents/{path}/cancel?secret=1")
    point = point_of("POST", url, key=None, arguments={})
    assert point.name == "POST:/v1/payment_intents/_/cancel"
