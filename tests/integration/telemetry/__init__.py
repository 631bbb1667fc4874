"""Traces, metrics and alerts, checked against real backends."""
