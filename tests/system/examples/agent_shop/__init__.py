"""The agent shop examples."""
