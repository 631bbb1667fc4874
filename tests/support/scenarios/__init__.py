"""Shared test helpers: scenarios."""
