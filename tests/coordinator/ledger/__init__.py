"""The ledger port and its adapters."""
