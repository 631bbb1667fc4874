"""Names the Python type of a derived message's field, for errors."""

from __future__ import annotations

from functools import lru_cache
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Union, get_args, get_origin

from amends._definition.payloads.derive import known_codecs

if TYPE_CHECKING:
    from google.protobuf.descriptor import FieldDescriptor


@lru_cache(maxsize=2048)
def python_types(field: FieldDescriptor) -> tuple[str, str]:
    """Return the annotation of a field, and that of its elements. Both are "" unless a class declares the field."""
    for codec in known_codecs():
        if codec.message.DESCRIPTOR is field.containing_type:
            hint = inner = codec.fields[field.name].declared.hint
            while get_origin(inner) in (Annotated, Union, UnionType):
                inner = next(each for each in get_args(inner) if each is not NoneType)
            elements = [each for each in get_args(inner) if each is not ...]
            return _text(hint), _text(elements[-1]) if elements else ""
    return "", ""


def _text(hint: Any) -> str:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _text(arguments[0])
    if origin in (Union, UnionType):
        return " | ".join(map(_text, arguments))
    if arguments:
        return f"{_text(origin)}[{', '.join(map(_text, arguments))}]"
    return "None" if hint is NoneType else "..." if hint is ... else getattr(hint, "__name__", repr(hint))
