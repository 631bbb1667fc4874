"""Rehearsals and the fault matrix."""
