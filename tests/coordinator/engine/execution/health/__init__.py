"""Leases, pauses and silent participants."""
