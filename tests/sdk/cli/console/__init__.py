"""The web console against a real coordinator."""
