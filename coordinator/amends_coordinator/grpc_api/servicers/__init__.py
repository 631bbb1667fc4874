"""Implementations of the amends RPCs."""
