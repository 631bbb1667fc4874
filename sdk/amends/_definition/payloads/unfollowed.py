"""Names the code of a payload class whose effect the SDK has only guessed, so that a definition can warn about it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends._definition.payloads.classes import CHANGES, mutable_classes
from amends._definition.payloads.codec import Codec
from amends._definition.payloads.derive import codec_of, needs_analysis
from amends._inference.code_analysis import hides_calls, reads_variable

if TYPE_CHECKING:
    from collections.abc import Iterator


def unfollowed_code(payload_class: object) -> list[str]:
    """Name the validators and default factories, at any depth, that may do more than the descriptors say.

    Code that counts as changing a field or as computing a default is left out, because the coordinator never trusts it.
    """
    codec = codec_of(payload_class)
    return [] if codec is None else list(dict.fromkeys(_unfollowed(codec)))


def _unfollowed(codec: Codec) -> Iterator[str]:
    kind, owner = codec.kind, codec.kind.cls.__name__
    mutable = {each.name: mutable_classes(each.hint) for each in kind.fields}
    for hook in kind.hooks if len(codec.changed_fields) < len(codec.fields) else ():
        if (kind.config is not None and hasattr(hook, "__wrapped__")) or hides_calls(hook, kind.cls, mutable):
            yield f"the validator {owner}.{getattr(hook, '__name__', '__post_init__')}"
    for name, field in codec.fields.items():
        declared = field.declared
        for function in declared.functions if declared.validator != CHANGES else ():
            if hasattr(function, "__wrapped__") or (mutable[name] and hides_calls(function, kind.cls, mutable)):
                yield f"the validator of {owner}.{name}"
        if not field.is_computed and needs_analysis(declared.factory) and reads_variable(declared.factory):
            yield f"the default factory of {owner}.{name}"
        if isinstance(field.item, Codec):
            yield from _unfollowed(field.item)
