"""How a participant reports a handler's exception."""
