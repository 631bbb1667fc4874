"""Descriptors and their annotations."""
