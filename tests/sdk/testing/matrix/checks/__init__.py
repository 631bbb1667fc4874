"""The checks that a matrix runs on each case."""
