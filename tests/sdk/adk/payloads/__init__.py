"""Payloads and their secrets on the way to and from a model."""
