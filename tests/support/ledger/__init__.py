"""Shared test helpers: ledger."""
