"""Sagas whose participants use the barrier, on the real engine with virtual time."""
