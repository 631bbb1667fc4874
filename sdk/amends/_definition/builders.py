"""The SDK's part of `Saga(built_by=)`: a service gets one builder per input or signal class.

A builder is a function step that returns its request, so decoding the request runs the class's constructor. The
coordinator calls it before it stores a JSON payload.
"""

from __future__ import annotations

import logging
from functools import cache
from typing import TYPE_CHECKING

from amends._definition.payloads import codec_of, unfollowed_code
from amends._shared.builders import builder_rpc
from amends.errors import DefinitionError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("amends.definition")


def builder_of(payload_class: type) -> Callable[[object], object]:
    """Return the function of a class's builder. Raises `DefinitionError`."""
    if (codec := codec_of(payload_class)) is None:
        raise DefinitionError(f"a service can build a dataclass or a Pydantic model, not {payload_class!r}")

    def build(payload: object) -> object:
        return payload

    build.__name__ = builder_rpc(codec.message.DESCRIPTOR.full_name)
    build.__annotations__ = {"payload": payload_class, "return": payload_class}
    vars(build)["builds_payload"] = payload_class
    return build


def built_class(function: object) -> type | None:
    """Return the class that a function builds, or None if `builder_of` did not make the function."""
    return getattr(function, "builds_payload", None)


@cache
def warn_of_unfollowed_code(saga: str, payload_class: type) -> None:
    """Warn once of the code in an input or signal class that JSON would bypass."""
    if found := unfollowed_code(payload_class):
        log.warning(
            "saga %r: amends cannot tell what %s %s, so JSON for %s may be refused or keep a wrong value."
            " Declare Saga(..., built_by=service) to have that service run the class's constructor",
            saga,
            " and ".join(found),
            "does" if len(found) == 1 else "do",
            payload_class.__name__,
        )
