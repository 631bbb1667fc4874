"""Shared test helpers: core."""
