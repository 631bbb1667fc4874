"""The guarantees of the ledger port, tested on every adapter."""
