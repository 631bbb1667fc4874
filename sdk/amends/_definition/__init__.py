"""The typed saga builder."""
