"""The rules and the SQL of the barrier and the outbox. The SQLAlchemy and Django packages implement their ports."""
