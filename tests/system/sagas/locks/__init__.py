"""Locks, from the builder to the ledger."""
