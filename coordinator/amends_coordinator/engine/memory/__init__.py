"""Bounds the memory of a node."""
