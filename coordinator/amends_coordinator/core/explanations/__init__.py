"""Explains why a saga is unproven or was given up, and why a rejection did not settle its step."""
