"""The barrier and the outbox on Django's ORM."""
