"""Django's ways to configure connections and transactions work in a step, or the error says what to write."""

import grpc
import pytest
from django.db import transaction
from django.test import override_settings

from amends import Rejected, current_step
from amends.django import Database
from tests.support.barrier.declared_step import declared_step, sell_ticket
from tests.support.barrier.django_participant import DjangoSession, django_database_at
from tests.support.barrier.participant import Step

pytestmark = pytest.mark.conformance

OK = grpc.StatusCode.OK


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda alias: transaction.atomic(alias, durable=True).__enter__(), "leave out durable=True"),
        (transaction.commit, "leave out commit()"),
        (transaction.rollback, "raise Rejected to undo the work"),
    ],
)
async def test_step_that_ends_its_own_transaction_is_told_what_to_write(sqlite_url, mistake, advice, caplog):
    def body(session):
        sell_ticket(session)
        mistake(session.alias)

    async with django_database_at(sqlite_url) as database, declared_step(database, body) as call:
        assert "raised BarrierUseError" in (await call()).text
        assert database.effects() == []
    assert advice in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"ATOMIC_REQUESTS": True},
        {"CONN_MAX_AGE": 0, "CONN_HEALTH_CHECKS": True},
        {"OPTIONS": {"isolation_level": 4}},
        {"OPTIONS": {"server_side_binding": True}},
    ],
    ids=["atomic requests", "short connections", "serializable", "server-side binding"],
)
async def test_database_setting_works(empty_postgres, settings):
    async with django_database_at(empty_postgres, **settings) as database, declared_step(database, sell_ticket) as call:
        for direction in ("action", "action", "lookup", "compensation", "compensation"):
            assert (await call(direction)).code is OK
        assert database.effects() == ["ticket", "ticket"]


async def test_on_commit_hook_can_read_the_current_step(sqlite_url):
    seen = []

    def body(session):
        transaction.on_commit(lambda: seen.append(current_step().saga_id), using=session.alias)

    async with django_database_at(sqlite_url) as database, declared_step(database, body) as call:
        assert (await call()).code is OK
    assert seen == ["s-1"]


async def test_router_can_choose_the_tenant_from_the_current_step(sqlite_url):
    class TenantRouter:
        def db_for_write(self, model, **hints):
            return current_step().header("tenant")

    def body(_session):
        sell_ticket(DjangoSession(current_step().header("tenant")))
        if current_step().saga_id == "s-2":
            raise Rejected("sold out")

    async with django_database_at(sqlite_url) as database:
        headers = (("tenant", database.sessions),)
        with override_settings(DATABASE_ROUTERS=[TenantRouter()]):
            async with declared_step(database, body, Database()) as call:
                assert (await call(step=Step(saga_id="s-1", headers=headers))).code is OK
                assert (await call(step=Step(saga_id="s-2", headers=headers))).sealed
        assert database.effects() == ["ticket"]
