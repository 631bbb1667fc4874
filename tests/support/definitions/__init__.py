"""Shared test helpers: definitions."""
