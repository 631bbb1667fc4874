"""Names the methods with which a service builds a payload. The SDK and the coordinator share these rules."""

ANY_BUILDER_RPC = "BuildPayload_Any"
"""Every function service builds a `google.protobuf.Any` with this method. No function's name gives an underscore.

The method is in no descriptor, because descriptors are part of the version of each definition that uses them.
"""
UNKNOWN_CLASS = "UNKNOWN_CLASS"
"""The reason with which that method rejects a payload whose class its process lacks."""


def builder_rpc(message_name: str) -> str:
    """Return the method for a message's full name. It leaves out the package, so a class may move to another module."""
    _, _, class_name = message_name.rpartition(".")
    return f"BuildPayload{class_name.replace('_', '')}"
