"""Describes one call: the method that it goes to, and the template of its request."""
