"""Checks a start, a resume or a state edit before any node runs, and makes it safe to repeat."""
