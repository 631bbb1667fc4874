"""Saga functions on a real coordinator."""
