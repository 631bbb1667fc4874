"""Helpers for ledger tests."""
