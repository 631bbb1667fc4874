"""Loads and checks TLS files, and explains failed handshakes."""
