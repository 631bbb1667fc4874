"""A step that gets no connection from Django's pool says so before its deadline."""

import grpc
import pytest
from django.db import connections

from tests.support.barrier.declared_step import answer_naming, declared_step, is_try_later, sell_ticket
from tests.support.barrier.django_participant import django_database_at

pytestmark = pytest.mark.slow


async def test_starved_pool_is_named_before_the_deadline(empty_postgres):
    options = {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
    async with django_database_at(empty_postgres, **options) as database:
        with connections[database.sessions].pool as pool:
            async with declared_step(database, sell_ticket) as call:
                with pool.connection():
                    answer = await answer_naming("connection pool", call)
                assert is_try_later(answer)
                assert (await call(attempt=2)).code is grpc.StatusCode.OK
        assert database.effects() == ["ticket"]
