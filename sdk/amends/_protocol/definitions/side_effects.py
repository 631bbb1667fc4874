"""Reads protobuf's own way to say that an RPC only reads."""

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions


def has_no_side_effects(method: MethodDescriptor) -> bool:
    """Return whether a method has the option `idempotency_level = NO_SIDE_EFFECTS`."""
    return method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
