"""The engine and the participant registry."""
