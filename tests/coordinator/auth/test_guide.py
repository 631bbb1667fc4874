"""Runs the examples of the security guide."""

import runpy
import shlex

import pytest
from typer.testing import CliRunner

from amends.cli.app import app
from amends_coordinator.auth.authenticator import Authenticator
from tests.support.docs.pages import DOCS, blocks, named_files
from tests.support.security import INPUT, RECEIPT, Vault, as_environment, store

pytestmark = pytest.mark.security

GUIDE = DOCS / "guides" / "security.md"


async def test_token_commands_extend_the_example_auth_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "auth.toml").write_text(named_files(GUIDE)["auth.toml"])
    commands = [shlex.split(line)[1:-2] for line in blocks(GUIDE, "sh")[0].splitlines()]
    tokens = [CliRunner().invoke(app, command).stdout for command in commands]
    admin, checkout, payments = [await Authenticator("auth.toml").by_header([f"Bearer {each}"]) for each in tokens]
    assert admin.roles == {"operator"}
    assert checkout.is_granted("calls", "shop.orders.v1.Orders")
    assert payments.is_granted("participants", "payments")
    assert not payments.is_granted("serves", "shop.orders.v1.Orders")


async def test_example_participant_serves_a_saga(secured, tmp_path, monkeypatch):
    for name, value in as_environment(secured.files("vault") | {"token": secured.tokens["vault"]}).items():
        monkeypatch.setenv(name, value)
    (file := tmp_path / "secure_server.py").write_text(named_files(GUIDE)[file.name])
    server = runpy.run_path(str(file))["secure_server"]("vault", secured.address)
    server.add(Vault())
    async with server, secured.client("shop") as client:
        assert (await client.run(store, INPUT)).output.receipt == RECEIPT
