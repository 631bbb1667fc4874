"""Turns the functions that a `Service` decorates into Python steps and saga functions."""
