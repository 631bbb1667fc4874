"""Runs a coordinator and participants in one process on virtual time."""
