"""Saga functions."""
