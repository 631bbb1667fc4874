"""Sagas that stop at a failure, and their retries."""
