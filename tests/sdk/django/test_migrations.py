"""The migrations of `amends.django` on a database that the barrier does not support."""

from importlib import import_module
from types import SimpleNamespace

from django.apps import apps
from django.db.migrations.state import ProjectState

from tests.support.django_app import set_up


def test_unsupported_database_gets_no_tables():
    set_up()
    (operation,) = import_module("amends.django.migrations.0002_mysql").Migration.operations
    state = ProjectState.from_apps(apps)
    statements = []
    editor = SimpleNamespace(connection=SimpleNamespace(alias="legacy", vendor="oracle"), execute=statements.append)

    operation.database_forwards("amends", editor, state, state)

    assert statements == []
