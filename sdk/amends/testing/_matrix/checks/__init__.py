"""Checks the calls and outcomes of a case's saga, and of the sagas that it starts."""
