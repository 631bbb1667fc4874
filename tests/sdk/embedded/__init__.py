"""Embedded mode, in this process and in programs of its own."""
