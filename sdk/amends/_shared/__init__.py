"""The rules and helpers that the coordinator imports. It imports no other hand-written SDK code."""
