"""Logs, metrics, traces and the `amends dev` event feed. Nothing here may block, raise or show a payload."""
