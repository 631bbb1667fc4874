"""The engine with in-memory participants."""
