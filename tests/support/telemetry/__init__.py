"""Shared test helpers: telemetry."""
