"""Parts of the HTTP steps under test: a payload, mocked requests and a database write."""

import asyncio
from dataclasses import dataclass

import httpx
from sqlalchemy import text

from amends.http import send


@dataclass
class Stay:
    id: str = ""


def is_gone(response):
    return response.json()["error"] == "no_such_booking"


def mocked(statuses, seen):
    """Return a client whose requests get the status of their path. "/slow" takes an hour."""

    async def answer(request):
        seen.append(request.url.path)
        await asyncio.sleep(3_600 if request.url.path == "/slow" else 0.01)
        return httpx.Response(statuses.get(request.url.path, 200))

    return httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://127.0.0.1")


INSERT = "INSERT INTO notes VALUES (1)"


def request(status=402, client_class=httpx.Client, **options):
    client = client_class(transport=httpx.MockTransport(lambda _: httpx.Response(status)))
    return send(client, "POST", "http://127.0.0.1", rejected={402: "DECLINED"}, **options)


def count(engine):
    with engine.connect() as connection:
        return connection.execute(text("SELECT count(*) FROM notes")).scalar_one()
