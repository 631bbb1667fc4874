"""The fault matrix: injects every fault at every call of a saga."""
