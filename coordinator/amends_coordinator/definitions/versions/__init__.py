"""Compares versions of a participant's code with each other and with stored definitions."""
