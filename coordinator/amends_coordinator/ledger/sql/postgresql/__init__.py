"""PostgreSQL support."""
