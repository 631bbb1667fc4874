"""Logs, traces, metrics and alerts."""
