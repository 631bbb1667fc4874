"""What the services share: database, server, call journal and fault injection."""
