"""Addresses, channels and the handshake."""
