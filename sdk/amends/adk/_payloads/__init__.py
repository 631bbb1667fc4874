"""Converts payloads to and from a model's JSON, and keeps their secrets out of the session."""
