"""SQL ledger for SQLite and PostgreSQL."""
