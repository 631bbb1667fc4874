"""The SQL ledger on real databases."""
