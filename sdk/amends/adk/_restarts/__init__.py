"""Infers from the records what restarted code inside a sequence has repeated or skipped."""
