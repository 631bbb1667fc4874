"""The writer thread and its statements."""
