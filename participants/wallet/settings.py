"""The settings, from the environment. The defaults suit the fake provider on this machine."""

import os

POSTGRES_URL = os.environ.get("WALLET_POSTGRES_URL", "")
"""A `postgresql://` URL for the accounts and the ledger. Without one, each is a SQLite file in the working folder."""

DATABASE_URL = POSTGRES_URL.replace("postgresql://", "postgresql+psycopg://") or "sqlite+aiosqlite:///wallet.db"
LEDGER_URL = POSTGRES_URL or "sqlite:///sagas.db"

PROVIDER_URL = os.environ.get("WALLET_PROVIDER_URL", "http://127.0.0.1:7300")
PROVIDER_KEY = os.environ.get("WALLET_PROVIDER_KEY", "test-key")
WEBHOOK_SECRET = os.environ.get("WALLET_WEBHOOK_SECRET", "test-secret")
