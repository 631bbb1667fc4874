"""Runs a case: for one saga, for a client-driven program, or for sagas and handlers that race."""
