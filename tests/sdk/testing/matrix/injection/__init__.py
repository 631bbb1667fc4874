"""The faults that a matrix injects."""
