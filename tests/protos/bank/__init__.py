"""A bank for tests. Each instance is a separate participant with its own accounts."""
