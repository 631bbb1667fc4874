"""Checks that read source code without running it."""
