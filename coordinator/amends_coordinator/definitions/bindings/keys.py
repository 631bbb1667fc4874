"""The UUID form of an idempotency key."""

from uuid import UUID, uuid5

KEY_NAMESPACE = UUID("5b0a8a5e-6d5b-5c1e-9a55-7c1d3b1c0a11")
"""Must never change: the SDK uses the same namespace, and participants store the resulting UUIDs."""


def key_uuid(ledger_name: str, key: str) -> str:
    """Return a key's UUIDv5, which is stable across nodes and restarts and differs between ledgers (S2)."""
    return str(uuid5(KEY_NAMESPACE, f"{ledger_name}/{key}"))
