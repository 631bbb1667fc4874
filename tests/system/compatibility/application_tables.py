"""Programs that create and fill the tables of amends in an application's database."""

import asyncio

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from amends import outbox


def with_outbox(url, write):
    engine = create_engine(url)
    outbox.TABLES.create_all(engine)
    with Session(engine) as session, session.begin():
        write(session)
    engine.dispose()


async def publish_event(url):
    with_outbox(
        url, lambda session: outbox.publish("orders", "o-1", b"paid", content_type="text/plain", session=session)
    )


async def migrate_django(path):
    """Apply the migrations of `amends.django`, and return the names of all that the database now has."""
    return await asyncio.to_thread(_migrate_django, path)


def _migrate_django(path):
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection
    from django.db.migrations.recorder import MigrationRecorder

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
    settings.configure(INSTALLED_APPS=["amends.django"], DATABASES={"default": database}, USE_TZ=True)
    django.setup()
    call_command("migrate", verbosity=0)
    return sorted(name for _, name in MigrationRecorder(connection).applied_migrations())
