"""A unary method as it is served, and the requests that come for it.

A call that has arrived, as a server hands it over to `step_calls`, and where it is carried out."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message

GRPCS_OWN = "/grpc."
"""How the paths of gRPC's own services begin, such as health and reflection: they are no steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedMethod:
    """A unary method of a service.

    Attributes:
        name: "package.Service/Method".
        behaviour: the team's handler.
        plain: whether it is a `def`, which may block, and not an `async def`.
        request, response: the classes of its messages.
    """

    name: str
    behaviour: Callable[[Any, Any], object]  # Any: each handler's own request and context
    plain: bool
    request: type[Message]
    response: type[Message]


def served_method(path: str, behaviour: Callable[[Any, Any], object]) -> ServedMethod:
    """The method of that path ("/package.Service/Method"), served by that handler.

    Raises:
        KeyError: no imported `_pb2` module describes it.
    """
    name = path.removeprefix("/")
    request, response = _messages(name)
    return ServedMethod(
        name=name,
        behaviour=behaviour,
        plain=not inspect.iscoroutinefunction(inspect.unwrap(behaviour)),
        request=request,
        response=response,
    )


@lru_cache(maxsize=1024)
def _messages(name: str) -> tuple[type[Message], type[Message]]:
    """The classes of a method's request and response: looked up once, since it may be asked with every call."""
    method = descriptor_pool.Default().FindMethodByName(name.replace("/", "."))
    return message_factory.GetMessageClass(method.input_type), message_factory.GetMessageClass(method.output_type)


class ReceivedRequest:
    """The request of one call, as it came and as a message: whoever stands between gRPC and us reads the message.

    Attributes:
        sent: its bytes.
        readable: whether they parse. If not, the message is an empty one, which the handler never sees.
    """

    __slots__ = ("_method", "readable", "sent")

    def __init__(self, method: ServedMethod) -> None:
        self._method = method
        self.sent, self.readable = b"", False

    def read(self, sent: bytes) -> Message:
        """What gRPC is told to parse the request with."""
        self.sent = sent
        try:
            message = self._method.request.FromString(sent)
        except DecodeError:
            return self._method.request()
        self.readable = True
        return message


if TYPE_CHECKING:
    from concurrent.futures import Future

    from google.protobuf.message import Message

    from amends.participant._dispatch.call import ReceivedRequest, ServedMethod
    from amends.participant._dispatch.guards import Verdict
    from amends.participant.context import StepContext

Pairs: TypeAlias = Iterable[tuple[str, str | bytes]]


class HandlerContext(Protocol):
    """What is asked of the context that a handler was given: gRPC's asyncio one, or a `PlainContext`."""

    def time_remaining(self) -> float | None:
        """Seconds until the deadline."""
        ...

    def code(self) -> object:
        """The code that the handler set or aborted with, as gRPC keeps it; nothing, or 0, if it did neither."""
        ...

    def details(self) -> str:
        """The text that belongs to it."""
        ...

    def trailing_metadata(self) -> object:
        """The trailers that the handler set; nothing if it set none."""
        ...


class Place(Protocol):
    """Where a call is carried out: on an event loop, in one of its threads, or in a thread that it came in."""

    @property
    def context(self) -> HandlerContext:
        """What the handler is given beside its request."""
        ...

    async def wait(self, other: Future[None], step: StepContext) -> None:
        """Wait for a call that is in this one's way; see `key_memory.wait_on_loop`."""
        ...

    def run(self, course: Coroutine[Any, Any, Verdict]) -> Awaitable[Verdict]:
        """Run the handler's course to its end."""
        ...


class Call(NamedTuple):
    """A call that has arrived.

    Attributes:
        method: of what.
        metadata: values by key; of repeated keys the last.
        request: the request as it came. A coordinator sends the same bytes with every attempt.
        message: the request as the handler gets it.
        place: where it is carried out, and with which context.
    """

    method: ServedMethod
    metadata: Mapping[str, str | bytes]
    request: ReceivedRequest
    message: Message
    place: Place
