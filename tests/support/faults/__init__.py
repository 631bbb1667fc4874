"""Shared test helpers: faults."""
