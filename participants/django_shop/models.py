"""The shop's data."""

from __future__ import annotations

from django.db import models


class Book(models.Model):
    title: models.TextField[str, str] = models.TextField(primary_key=True)
    copies: models.IntegerField[int, int] = models.IntegerField()


class Order(models.Model):
    """`status` goes from placed to reserved, and then to confirmed. A rollback makes it cancelled."""

    name: models.TextField[str, str] = models.TextField(primary_key=True)
    status: models.TextField[str, str] = models.TextField(default="placed")
