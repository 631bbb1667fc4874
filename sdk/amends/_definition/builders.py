"""The SDK's part of `Saga(built_by=)`: a service gets one builder per input or signal class.

A builder is a function step that returns its request, so decoding the request runs the class's constructor. The
coordinator calls it before it stores a JSON payload.
"""

from __future__ import annotations

import logging
from functools import cache
from typing import TYPE_CHECKING, Any

from amends._definition.payloads import codec_of, unfollowed_code
from amends._shared.builders import builder_rpc
from amends.errors import DefinitionError

if TYPE_CHECKING:
    from amends._definition.functions import FunctionStep, Service

log = logging.getLogger("amends.definition")


def add_builder(service: Service, payload_class: type) -> None:
    """Give a service the builder of a class, unless it has it. Raises `DefinitionError`."""
    if (codec := codec_of(payload_class)) is None:
        raise DefinitionError(f"{service.name} can build a dataclass or a Pydantic model, not {payload_class!r}")
    rpc = builder_rpc(codec.message.DESCRIPTOR.full_name)
    for step in service.steps:
        if step.rpc == rpc and is_builder(step):
            if step.request is payload_class:
                return
            if step.request.__module__ != payload_class.__module__:  # Otherwise a notebook may have run its cell again.
                raise DefinitionError(
                    f"{service.name} cannot build two classes named {payload_class.__name__}: rename one, or give it "
                    "to another service"
                )

    def build(payload: object) -> object:
        return payload

    build.__name__, build.__annotations__ = rpc, {"payload": payload_class, "return": payload_class}
    vars(build)["builds_payload"] = payload_class
    service.step(build)


def is_builder(step: FunctionStep[Any, Any]) -> bool:
    """Return whether `add_builder` declared a step."""
    return hasattr(step.function, "builds_payload")


def declare_payload(saga: str, payload_class: type, built_by: Service | None) -> None:
    """Have a saga's service build an input or signal class. Without one, warn of code that JSON would bypass."""
    if built_by is None:
        _warn_once(saga, payload_class)
    elif codec_of(payload_class) is not None:
        add_builder(built_by, payload_class)


@cache
def _warn_once(saga: str, payload_class: type) -> None:
    if found := unfollowed_code(payload_class):
        log.warning(
            "saga %r: amends cannot tell what %s %s, so JSON for %s may be refused or keep a wrong value."
            " Declare Saga(..., built_by=service) to have that service run the class's constructor",
            saga,
            " and ".join(found),
            "does" if len(found) == 1 else "do",
            payload_class.__name__,
        )
