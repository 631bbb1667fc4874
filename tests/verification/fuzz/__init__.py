"""Sends seeded, mutated requests to a real coordinator: `make fuzz`."""
