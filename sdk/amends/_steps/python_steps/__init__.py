"""Serves the steps that a `Service` declares as Python functions."""
