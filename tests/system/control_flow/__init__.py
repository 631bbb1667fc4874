"""Conditions, fan-out, best-effort and undo-only steps, signals and polling."""
