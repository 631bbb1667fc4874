"""Ledger databases that restart, fail over, hold locks or contain corrupt rows."""
