"""How a participant answers the call of a step."""
