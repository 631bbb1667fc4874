"""The web server's entry point. Each worker starts a coordinator, which resumes the unfinished orders."""

import os

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "django_shop.settings")
application = get_wsgi_application()

from django_shop.checkout import sagas  # noqa: E402 - models need Django to be set up

sagas()
