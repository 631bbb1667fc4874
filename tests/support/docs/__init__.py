"""Shared test helpers: docs."""
