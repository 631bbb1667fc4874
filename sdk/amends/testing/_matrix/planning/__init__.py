"""Finds the cases that depend on a saga's paths and runs, and selects the cases to run."""
