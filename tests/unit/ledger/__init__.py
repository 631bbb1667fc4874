"""Ledger code that needs no database."""
