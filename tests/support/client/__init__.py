"""Shared test helpers: client."""
