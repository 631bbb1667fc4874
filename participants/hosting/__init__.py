"""Shared hosting for the example participants: database, server, call journal and fault injection."""
