"""Aborts and saga timeouts, at each point of a saga."""
