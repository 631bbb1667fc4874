"""The client-driven RPCs, without the SDK."""
