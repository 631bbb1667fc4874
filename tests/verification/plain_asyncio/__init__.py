"""Compares random saga functions with the same code on plain asyncio."""
