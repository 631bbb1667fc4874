"""The migrations of the barrier and outbox tables."""
