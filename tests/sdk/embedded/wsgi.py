"""A Django application for gunicorn."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

import amends
from tests.sdk.embedded.shop import QUICK, SERVICES, Order, buy


def order(request):
    return JsonResponse({"view": os.getpid(), "step": sagas.run(buy, Order()).output.pid})


urlpatterns = [path("order", order)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
application = get_wsgi_application()
sagas = amends.embedded_sync(os.environ["LEDGER_URL"], services=SERVICES, settings=QUICK)
os.write(1, f"worker {os.getpid()} is ready\n".encode())
