"""Protocols for what the engine needs and offers. An adapter's own exceptions never cross a port."""
