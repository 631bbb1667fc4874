"""Tracks participants and their instances."""
