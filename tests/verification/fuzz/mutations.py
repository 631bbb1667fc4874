"""Mutates protobuf messages, field by field and on the wire."""

from google.protobuf.descriptor import FieldDescriptor as Field

STRINGS = (
    "", " ", "\0", "a\0b", "\n", "\x1b[31m", "я" * 600, "😀", "\ufeff", "'; --", "%s{0}", "%", "\\", "/", "a/b/c/1",
    "..", "-1", "9" * 30, "a", "b", "name", "amount", "delay.seconds", "x" * 65, "x" * 129, "x" * 257, "x" * 70_000,
    "google.protobuf.Any", "type.googleapis.com/google.protobuf.Empty", "scenario.v1.StepService/Find",
)  # fmt: skip
SMALL = (0, 1, 2, 65, 1_001, 999_999_999, 2**31 - 1)
VALUES = {
    Field.CPPTYPE_BOOL: (True, False),
    Field.CPPTYPE_INT32: (*SMALL, -1, -(2**31)),
    Field.CPPTYPE_UINT32: (*SMALL, 2**32 - 1),
    Field.CPPTYPE_INT64: (*SMALL, -1, 253_402_300_799, -62_135_596_800, 315_576_000_000, 2**63 - 1, -(2**63)),
    Field.CPPTYPE_UINT64: (*SMALL, 2**64 - 1),
    Field.CPPTYPE_FLOAT: (0.0, -1.0, 1e-30, float("nan"), float("inf")),
    Field.CPPTYPE_DOUBLE: (0.0, -1.0, 1e-300, 1e300, float("nan"), float("inf")),
    Field.CPPTYPE_STRING: STRINGS,
}


def scalar(rng, field):
    if field.type == Field.TYPE_BYTES:
        return rng.randbytes(rng.choice((0, 1, 2, 8, 300)))
    if field.enum_type:
        return rng.choice([*sorted(field.enum_type.values_by_number), *(() if field.enum_type.is_closed else (-1, 99))])
    return rng.choice(VALUES[field.cpp_type])


def mutate(rng, message, depth=0):
    """Change one field at any depth. Populated submessages are preferred, so that mutations reach deep."""
    if not message.DESCRIPTOR.fields or depth > 8:
        return
    nested = [field for field, _ in message.ListFields() if field.message_type]
    field = rng.choice(nested if nested and rng.random() < 0.5 else message.DESCRIPTOR.fields)
    value = getattr(message, field.name)
    kind = field.message_type
    if rng.random() < 0.08:
        message.ClearField(field.name)
    elif kind and kind.GetOptions().map_entry:
        key = scalar(rng, kind.fields[0])
        if kind.fields[1].message_type:
            mutate(rng, value[key], depth + 1)
        else:
            value[key] = scalar(rng, kind.fields[1])
    elif field.is_repeated and value and rng.random() < 0.15:
        value.extend([rng.choice(value)] * rng.choice((1, 1, 70)))
    elif field.is_repeated and kind:
        mutate(rng, rng.choice(value) if value else value.add(), depth + 1)
    elif field.is_repeated:
        value.append(scalar(rng, field))
    elif kind:
        mutate(rng, value, depth + 1)
    else:
        setattr(message, field.name, scalar(rng, field))


def corrupt(rng, data):
    """Truncate serialized bytes, or replace or insert a few."""
    at = rng.randint(0, len(data))
    return data[:at] + rng.choice((b"", rng.randbytes(1) + data[at + 1 :], rng.randbytes(3) + data[at:]))
