"""Dispatches step calls to a participant's handlers."""
