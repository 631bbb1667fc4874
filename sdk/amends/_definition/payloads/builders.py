"""The SDK's part of building payloads. With `Saga(built_by=)`, a service gets one builder per input or signal class.

A builder is a step that returns its request, so decoding the request runs the class's constructor. The
coordinator calls it before it stores a JSON payload. Without `built_by`, it asks the saga's services for a class.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from copy import deepcopy
from functools import partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING

from amends._definition.payloads import codec_of
from amends._definition.payloads.codec import Codec
from amends._definition.payloads.derive import known_codecs
from amends._shared.catalogue.emitting import emit
from amends._shared.catalogue.entries.declarations import JSON_SKIPS_CODE
from amends._shared.definitions.builders import builder_rpc
from amends.errors import DefinitionError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from google.protobuf.descriptor import ServiceDescriptor


class BaseService(ABC):
    """What sagas and steps need of a `Service`, whose module imports theirs."""

    name: str
    barrier: object
    barrier_attribute: str | None

    @abstractmethod
    def builds(self, *classes: type) -> None: ...

    @property
    @abstractmethod
    def descriptor(self) -> ServiceDescriptor: ...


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
    # A mock has every attribute.
    return getattr(function, "builds_payload", None) if type(function) is FunctionType else None


def codec_named(message_name: str) -> Codec | None:
    """Return the codec of a class that this process uses as a payload.

    The caller chooses the name. It must not reach any other class, whose defaults may be secrets.
    """
    for codec in reversed(known_codecs()):
        if codec.message.DESCRIPTOR.full_name == message_name:
            return codec
    return None


def warn_of_skipped_code(saga: str, payload_class: type) -> None:
    """Warn of the code in an input or signal class that JSON would bypass."""
    codec = codec_of(payload_class)
    if codec is None:
        return
    if skipped := dict.fromkeys(_skipped_code(codec)):  # in order, without repeats
        name = payload_class.__name__
        emit(JSON_SKIPS_CODE(f"{saga}.{name}", saga=saga, payload=name, code=" and ".join(skipped)))


def _skipped_code(codec: Codec) -> Iterator[str]:
    """Name the validators and factories at any depth, except those of fields that the coordinator never trusts."""
    owner = codec.kind.cls.__name__
    has_trusted_field = len(codec.changed_fields) < len(codec.fields)
    if has_trusted_field:
        for hook in codec.kind.hooks:
            yield f"the validator {owner}.{getattr(hook, '__name__', '__post_init__')}"

    for name, field in codec.fields.items():
        if field.declared.functions and name not in codec.changed_fields:
            yield f"the validator of {owner}.{name}"
        declared_factory = field.declared.factory
        factory = declared_factory.func if isinstance(declared_factory, partial) else declared_factory
        if isinstance(factory, FunctionType | MethodType) and factory is not deepcopy and not field.is_computed:
            yield f"the default factory of {owner}.{name}"
        if isinstance(field.item, Codec):
            yield from _skipped_code(field.item)
