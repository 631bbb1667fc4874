"""The app's configuration."""

from __future__ import annotations

from django.apps import AppConfig


class AmendsConfig(AppConfig):
    """Database routers see this app as `amends`."""

    name = "amends.django"
    label = "amends"
