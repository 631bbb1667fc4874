"""Lists the exceptions behind an exception."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from amends._process.optional_classes import is_any_of
from amends._steps.refusals import leaves_of

_CONNECT_ERRORS = (
    "requests.ConnectTimeout",
    "requests.exceptions.ProxyError",
    "requests.exceptions.SSLError",
    "urllib3.exceptions.ConnectTimeoutError",
)
"""A timeout or a TLS error behind one of these looks like a lost reply, although no connection may have opened."""
_EXIT_ARGUMENTS = (
    ("cannot schedule new futures after interpreter shutdown",),
    ("can't register atexit after shutdown",),  # from the first import of an executor
)


def exception_chain(error: BaseException) -> list[BaseException]:
    """Return an exception and then its causes, including the members of groups and those that `from None` hides."""
    return _reachable(error, _causes)


def held_exceptions(error: BaseException) -> list[BaseException]:
    """Return the chain, with the exceptions that its links hold in an argument or attribute, or in a list of them."""
    return _reachable(error, _contents)


def closed_executor_error(error: BaseException) -> RuntimeError | None:
    """Return the link of the chain, if any, by which `concurrent.futures` refuses work after the main thread's end."""
    for link in exception_chain(error):
        if type(link) is RuntimeError and link.args in _EXIT_ARGUMENTS:
            return link
    return None


def _reachable(error: BaseException, neighbours: Callable[[Any], Iterable[object]]) -> list[BaseException]:
    found = [error]
    seen = {id(error)}
    for link in found:
        for neighbour in neighbours(link):
            if isinstance(neighbour, BaseException) and id(neighbour) not in seen:
                seen.add(id(neighbour))
                found.append(neighbour)
    return found


def _causes(error: Any) -> Iterator[object]:
    yield from leaves_of(error)
    yield error.__cause__
    yield error.__context__

    # Azure raises without `from`. Its class does not help: `ServiceRequestError` also reports a timeout in the body.
    if is_any_of(error, "azure.core.exceptions.AzureError"):
        inner = getattr(error, "inner_exception", None)
        if not is_any_of(inner, *_CONNECT_ERRORS):
            yield inner
    if is_any_of(error, "pymongo.errors.ClientBulkWriteException"):
        yield error.error


def _contents(error: BaseException) -> Iterator[object]:
    yield from _causes(error)
    for value in (*error.args, *vars(error).values()):
        if isinstance(value, dict):
            yield from cast("Any", value).values()
        elif isinstance(value, list | tuple):
            yield from cast("Any", value)
        else:
            yield value
