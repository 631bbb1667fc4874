"""ADK's routing, and the failures that ADK hides."""
