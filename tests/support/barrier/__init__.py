"""Shared test helpers: barrier."""
