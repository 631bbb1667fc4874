"""Queues, quotas and holds."""
