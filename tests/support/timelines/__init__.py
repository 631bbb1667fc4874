"""Shared test helpers: timelines."""
