"""Payments: card authorisations and charges."""
