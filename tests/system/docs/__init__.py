"""Runs the examples in the README and docs/, and checks the pages against the code."""
