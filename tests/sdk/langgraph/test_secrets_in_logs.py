"""The log of a failed graph has no sensitive field of its steps."""

import pytest
from pydantic import SecretStr

from amends import ParticipantServer, Service
from amends.langgraph import current_saga

pytestmark = pytest.mark.security

PASSWORD = "password-4242"
TOKEN = "token-4242"

logins = Service("logs.GraphLogins", barrier=False)


@logins.step(read_only=True)
async def log_in(password: SecretStr) -> SecretStr:
    return SecretStr(TOKEN)


async def test_failed_node_logs_no_secret_of_a_request_or_a_response(shop, caplog):
    async def node(_):
        token = await current_saga().call("log_in", log_in(SecretStr(PASSWORD)))
        raise ValueError(f"{PASSWORD} and {token.get_secret_value()}")

    server = ParticipantServer("logins", coordinator=shop.client.target)
    server.add(logins)
    async with server:
        await server.announced()
        assert (await shop.start(shop.chain(node))).status == "compensated"

    assert "ValueError: [REDACTED] and [REDACTED]" in caplog.text
    assert PASSWORD not in caplog.text
    assert TOKEN not in caplog.text
