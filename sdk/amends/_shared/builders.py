"""Names the method with which a service builds a JSON input or signal. The SDK and the coordinator share this rule."""


def builder_rpc(message_name: str) -> str:
    """Return the method for a message's full name. It leaves out the package, so a class may move to another module."""
    return f"BuildPayload{message_name.rpartition('.')[2].replace('_', '')}"
