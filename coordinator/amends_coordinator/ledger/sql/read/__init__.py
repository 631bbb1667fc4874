"""Read-only queries and their connection pool."""
