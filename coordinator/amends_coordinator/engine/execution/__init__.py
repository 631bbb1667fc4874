"""Runs the sagas that this node has loaded."""
