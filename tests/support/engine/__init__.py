"""Shared test helpers: engine."""
