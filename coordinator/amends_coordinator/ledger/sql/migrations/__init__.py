"""The Alembic environment that `migrate` runs."""
