"""Django's settings. The demo passes a data folder and the payment API's URL in the environment."""

import os
from pathlib import Path

DATA = Path(os.environ["DJANGO_SHOP_DATA"])
PAYMENT_API = os.environ["DJANGO_SHOP_PAYMENT_API"]
LEDGER_URL = f"sqlite:///{DATA / 'sagas.db'}"

SECRET_KEY = os.urandom(32).hex()
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "django_shop.views"
INSTALLED_APPS = ["amends.django", "django_shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATA / "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}
