"""The coordinator client."""
