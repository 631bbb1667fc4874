"""A seeded simulation of several real engines on one ledger, on virtual time (`make simulate`)."""
