"""Methods and request templates."""
