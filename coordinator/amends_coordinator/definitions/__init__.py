"""Validates and compiles saga definitions. This package does no I/O, so the CLI also uses it offline."""
