"""Helpers and wire rules that any package may import. The coordinator imports no other hand-written SDK code."""
