"""A wallet to copy: FastAPI, async SQLAlchemy and an embedded coordinator. Start with its README."""
