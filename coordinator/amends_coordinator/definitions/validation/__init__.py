"""Checks that run when a definition is registered."""
