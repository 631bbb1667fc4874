"""The UUID form of an idempotency key."""

from hashlib import sha1
from operator import itemgetter
from uuid import UUID

KEY_NAMESPACE = UUID("5b0a8a5e-6d5b-5c1e-9a55-7c1d3b1c0a11")
"""Must never change: the SDK uses the same namespace, and participants store the resulting UUIDs."""

_PREFIX = KEY_NAMESPACE.bytes
_VARIANTS = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
_split = itemgetter(slice(8), slice(8, 12), slice(13, 16), 16, slice(17, 20), slice(20, 32))


def key_uuid(ledger_name: str, key: str) -> str:
    """Return a key's UUIDv5, which is stable across nodes and restarts and differs between ledgers (S2).

    This equals `uuid.uuid5`, which takes three times as long. Every call needs one.
    """
    text = sha1(_PREFIX + f"{ledger_name}/{key}".encode(), usedforsecurity=False).hexdigest()
    first, second, third, variant, fourth, fifth = _split(text)
    return f"{first}-{second}-5{third}-{_VARIANTS[variant]}{fourth}-{fifth}"
