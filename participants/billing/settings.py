"""The settings, from the environment. The defaults suit the fake provider on this machine."""

import os

POSTGRES_URL = os.environ.get("BILLING_POSTGRES_URL", "")
"""A `postgresql://` URL for the tables and the ledger. Without one, each is a SQLite file in the working folder."""

DATABASE_URL = POSTGRES_URL.replace("postgresql://", "postgresql+psycopg://") or "sqlite+aiosqlite:///billing.db"
LEDGER_URL = POSTGRES_URL or "sqlite:///sagas.db"

PROVIDER_URL = os.environ.get("BILLING_PROVIDER_URL", "http://127.0.0.1:7300")
WEBHOOK_SECRET = os.environ.get("BILLING_WEBHOOK_SECRET", "test-secret")
