"""Serves the shop on a free loopback port, with the coordinator and the relay in the same process."""

import os
import signal
import sys
from wsgiref.simple_server import make_server

from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

import amends.django


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "django_shop.settings"
    application = get_wsgi_application()
    call_command("migrate", verbosity=0)
    from django_shop.checkout import payments, shop  # Models need Django to be set up.

    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    with (
        amends.embedded_sync(
            settings.LEDGER_URL, services=[shop, payments], name="bookshop", relay=amends.django.Relay
        ),
        make_server("127.0.0.1", 0, application) as server,
    ):
        sys.stdout.write(f"listening on http://127.0.0.1:{server.server_port}\n")
        sys.stdout.flush()
        server.serve_forever()


if __name__ == "__main__":
    main()
