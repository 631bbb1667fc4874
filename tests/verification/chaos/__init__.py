"""Three real nodes on a replicated PostgreSQL, under load and process faults (`make chaos`)."""
