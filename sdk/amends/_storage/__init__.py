"""The rules of the barrier and the outbox, without SQL. The SQLAlchemy and Django packages implement their ports."""
