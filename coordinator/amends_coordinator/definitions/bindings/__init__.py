"""Builds step requests from a definition's bindings."""
