"""What the SDK and the coordinator need of the Python process: threads, tasks, context variables and imports."""
