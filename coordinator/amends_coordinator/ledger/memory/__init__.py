"""In-memory ledger for tests and simulation."""
