"""Reads the text that people write, and formats values for them."""
