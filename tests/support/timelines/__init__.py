"""A faulty network and idempotency guarantees, for tests that control the order of events."""
