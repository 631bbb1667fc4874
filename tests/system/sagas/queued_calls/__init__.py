"""Calls that wait for a slow or full participant."""
