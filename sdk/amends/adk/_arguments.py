"""Describes a step's request to a model, and converts between JSON and payloads."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import is_dataclass
from typing import TYPE_CHECKING, Any

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from pydantic import PydanticSchemaGenerationError, TypeAdapter
from pydantic_core import to_jsonable_python

from amends._definition.descriptors import descriptor_of
from amends._definition.payloads import from_message, message_class, to_message
from amends._payload_rules import is_repeated

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

Json = dict[str, Any]

INVALID = (ValueError, TypeError, json_format.Error)
_SCALARS = {
    FieldDescriptor.CPPTYPE_STRING: "string",
    FieldDescriptor.CPPTYPE_BOOL: "boolean",
    FieldDescriptor.CPPTYPE_FLOAT: "number",
    FieldDescriptor.CPPTYPE_DOUBLE: "number",
}
_WELL_KNOWN: dict[str, Json] = {
    "google.protobuf.Timestamp": {"type": "string", "format": "date-time"},
    "google.protobuf.Duration": {"type": "string", "description": 'Seconds, such as "1.5s"'},
    "google.protobuf.FieldMask": {"type": "string"},
    "google.protobuf.Any": {"type": "object"},
    "google.protobuf.Struct": {"type": "object"},
    "google.protobuf.ListValue": {"type": "array", "items": {}},
    "google.protobuf.Value": {},
}


class Arguments:
    """A tool's arguments. Dataclasses use pydantic's JSON form, and anything that holds a message uses protobuf's."""

    def __init__(self, request: type[object]) -> None:
        self._request, self._message = request, message_class(request)
        self._adapter: TypeAdapter[Any] | None = None
        if is_dataclass(request):
            with suppress(PydanticSchemaGenerationError):
                self._adapter = TypeAdapter(request)
        schema = self._adapter.json_schema() if self._adapter else _message_schema(descriptor_of(self._message), ())
        self._wrapped = schema.get("type") != "object"  # for example StringValue
        self.schema: Json = {"type": "object", "properties": {"value": schema}} if self._wrapped else schema

    def parse(self, arguments: Json) -> Message:
        """Return the request, or raise one of `INVALID`."""
        if self._adapter:
            return to_message(self._request, self._adapter.validate_python(arguments, extra="forbid"))
        content: Any = arguments.get("value") if self._wrapped else arguments
        message = json_format.ParseDict(content, self._message())
        return to_message(self._request, from_message(self._request, message))


def to_json(response: object) -> Any:
    """Convert a step's response to values that a session can store."""
    return to_jsonable_python(
        response,
        bytes_mode="base64",
        fallback=lambda message: json_format.MessageToDict(
            message, always_print_fields_with_no_presence=True, preserving_proto_field_name=True
        ),
    )


def _message_schema(message: Descriptor, parents: tuple[Descriptor, ...]) -> Json:
    if message.file.name == "google/protobuf/wrappers.proto":
        return _field_schema(message.fields[0], parents)
    if message.full_name in _WELL_KNOWN or message in parents:
        return _WELL_KNOWN.get(message.full_name, {"type": "object"})
    properties = {field.name: _field_schema(field, (*parents, message)) for field in message.fields}
    return {"type": "object", "properties": properties}


def _field_schema(field: FieldDescriptor, parents: tuple[Descriptor, ...]) -> Json:
    one: Json = {"type": _SCALARS.get(field.cpp_type, "integer")}
    if (message := field.message_type) is not None:
        if message.GetOptions().map_entry:
            return {"type": "object", "additionalProperties": _field_schema(message.fields_by_name["value"], parents)}
        one = _message_schema(message, parents)
    elif field.enum_type is not None:
        one = {"type": "string", "enum": [value.name for value in field.enum_type.values]}
    elif field.type == field.TYPE_BYTES:
        one["description"] = "Base64"
    return {"type": "array", "items": one} if is_repeated(field) else one
