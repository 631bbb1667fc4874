"""Limits how many handlers start, and logs those that run past their deadline."""
