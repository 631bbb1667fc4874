"""Declared sagas with conditions, fan-out, signals, polling and child sagas, and a saga that an operator repairs."""
