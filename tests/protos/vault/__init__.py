"""Protos of the security tests."""
