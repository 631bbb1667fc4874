"""Guesses what users' code does."""
