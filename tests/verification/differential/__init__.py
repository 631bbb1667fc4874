"""Compares generated payload classes and sagas with plain Python."""
