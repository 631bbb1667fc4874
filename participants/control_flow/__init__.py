"""Declared sagas with conditions, fan-out, signals, polling and child sagas."""
