"""Shared test helpers: participant."""
