"""Shared test helpers: cli."""
