"""Steps with a heartbeat, in real processes on PostgreSQL."""
