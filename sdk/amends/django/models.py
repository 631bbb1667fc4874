"""The barrier and outbox tables as models, for database routers, `flush` and queries in tests.

amends reads and writes the tables with SQL, because it needs row counts and stores UTC whatever `USE_TZ` says.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, ClassVar, Self

from django.db import connections, models
from django.db.models.functions import Now

if TYPE_CHECKING:
    _TextField = models.TextField[str, str]
else:
    _TextField = models.TextField

_POSTGRESQL_OR_SQLITE = ["supports_partial_indexes"]
"""Django's other backends lack this feature, so migrations and test databases leave the tables out there."""


class _Rows(models.QuerySet[Any]):
    """`dumpdata` ignores `required_db_features`, and reads every model through `using`."""

    def using(self, alias: str | None) -> Self:
        rows = super().using(alias)
        return rows if alias is None or connections[alias].features.supports_partial_indexes else rows.none()


def _manager() -> Any:
    return _Rows.as_manager()


class JsonTextField(_TextField):
    """JSON as a string. `JSONField` cannot read PostgreSQL's `json` type, only `jsonb`."""

    def db_type(self, connection: object) -> str:
        return "json"

    def from_db_value(self, value: object, *_: object) -> str:
        return value if isinstance(value, str) else json.dumps(value)


class BarrierRow(models.Model):
    """A key that ran, was rejected, or must never run."""

    pk = models.CompositePrimaryKey("ledger", "key")
    ledger = models.TextField()
    key = models.TextField()
    saga = models.TextField()
    step = models.TextField()
    direction = models.TextField()
    method = models.TextField()
    state = models.TextField()
    request_hash = models.BinaryField(null=True)
    response = models.BinaryField(null=True)
    abort_reason = models.BinaryField(null=True)
    code = models.TextField(null=True)
    message = models.TextField(null=True)
    reason = models.TextField(null=True)
    step_time = models.DateTimeField()
    create_time = models.DateTimeField(db_default=Now())

    objects: ClassVar[models.Manager[Self]] = _manager()

    class Meta:
        db_table = "amends_barrier"
        indexes = [models.Index(fields=["step_time"], name="amends_barrier_step_time")]
        base_manager_name = "objects"
        default_permissions = ()
        required_db_features = _POSTGRESQL_OR_SQLITE


class BarrierHorizon(models.Model):
    """The time before which barrier rows may have been purged."""

    id = models.SmallIntegerField(primary_key=True)
    forgotten_before = models.DateTimeField()

    objects: ClassVar[models.Manager[Self]] = _manager()

    class Meta:
        db_table = "amends_barrier_horizon"
        base_manager_name = "objects"
        default_permissions = ()
        required_db_features = _POSTGRESQL_OR_SQLITE


class OutboxEvent(models.Model):
    """An undelivered event. The `key` of a saga start is the saga's id."""

    id = models.BigAutoField(primary_key=True)
    event_id = models.CharField(max_length=36, unique=True)
    topic = models.TextField()
    key = models.TextField()
    type_name = models.TextField()
    content_type = models.TextField()
    payload = models.BinaryField()
    headers = JsonTextField()
    saga_id = models.TextField(null=True)
    step = models.TextField(null=True)
    create_time = models.DateTimeField()
    attempt_count = models.IntegerField()
    last_error = models.TextField(null=True)

    objects: ClassVar[models.Manager[Self]] = _manager()

    class Meta:
        db_table = "amends_outbox"
        indexes = [models.Index(fields=["key", "id"], name="amends_outbox_key")]
        base_manager_name = "objects"
        default_permissions = ()
        required_db_features = _POSTGRESQL_OR_SQLITE


class RelayLease(models.Model):
    """The lease of the relay that delivers."""

    name = models.TextField(primary_key=True)
    holder = models.TextField()
    expire_s = models.FloatField()

    objects: ClassVar[models.Manager[Self]] = _manager()

    class Meta:
        db_table = "amends_outbox_relay"
        base_manager_name = "objects"
        default_permissions = ()
        required_db_features = _POSTGRESQL_OR_SQLITE
