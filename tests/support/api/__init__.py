"""Shared test helpers: api."""
