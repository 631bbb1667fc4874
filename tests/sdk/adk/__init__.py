"""`amends.adk` with ADK's real runner, scripted models, and a real coordinator on virtual time."""
