"""Immutable values that the core reads and returns."""
