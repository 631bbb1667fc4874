"""A mistake in the auth file undoes no revocation, and the intact tables keep working."""

import pytest

from amends._network.tls import files
from amends_coordinator.auth.authenticator import Authenticator
from amends_coordinator.auth.errors import UnauthenticatedError
from amends_coordinator.auth.principals import AuthFile, Role, token_hash

pytestmark = [pytest.mark.security, pytest.mark.unit]

ADMIN = f'[[principal]]\nname = "admin"\nroles = "operator"\ntoken_sha256 = "{token_hash("admin")}"\n'
LEAVER = f'[[principal]]\nname = "leaver"\nroles = "operator"\ntoken_sha256 = "{token_hash("leaver")}"\n'
MISTAKE = "[[principal]]\n"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "RELOAD_INTERVAL_S", 0)
    file = tmp_path / "auth.toml"
    file.write_text(ADMIN + LEAVER)
    return file


@pytest.mark.parametrize(
    "rest",
    [
        pytest.param(MISTAKE, id="heading stays"),
        pytest.param('name = "leaver"\nroles = "operator"\n', id="heading is gone"),
        pytest.param(LEAVER.replace("token_sha256", "# token_sha256"), id="hash is a comment"),
        pytest.param(f"{LEAVER}expires = 2020-01-01\nstray", id="expired"),
        pytest.param(f'{LEAVER}expires = "yesterday"\n', id="invalid expiry"),
        pytest.param(f"{LEAVER}expires: 2020-01-01\n", id="expiry in YAML"),
        pytest.param(f"{LEAVER}revoked = true\n", id="unknown key"),
        pytest.param(LEAVER.replace("operator", "veiwer"), id="misspelt role"),
    ],
)
async def test_revoked_token_is_refused_although_the_edit_left_a_mistake(file, rest, caplog):
    authenticator = Authenticator(str(file))
    assert (await authenticator.by_header(["Bearer leaver"])).name == "leaver"

    file.write_text(ADMIN + rest)

    with pytest.raises(UnauthenticatedError):
        await authenticator.by_header(["Bearer leaver"])
    assert (await authenticator.by_header(["Bearer admin"])).name == "admin"
    assert "accepting only the intact tables" in caplog.text


async def test_unreadable_file_admits_nobody_until_it_is_back(file):
    authenticator = Authenticator(str(file))

    file.unlink()
    with pytest.raises(UnauthenticatedError):
        await authenticator.by_header(["Bearer leaver"])

    file.write_text(ADMIN + LEAVER)
    assert (await authenticator.by_header(["Bearer leaver"])).name == "leaver"


def test_certificates_subjects_groups_and_roles_are_revoked_too():
    table = '[[principal]]\nname = "sre"\nroles = "{0}"\ncertificates = {1}\njwt_subjects = {1}\njwt_groups = {1}\n'
    before = AuthFile.parse("auth.toml", table.format("operator", ["stays", "leaves"]).encode())

    after = before.after_invalid_edit((table.format("viewer", ["stays"]) + MISTAKE).encode())

    assert not after.by_certificate(["leaves"])
    assert not after.by_jwt("leaves", frozenset({"leaves"}))
    assert [entry.roles for entry in after.by_certificate(["stays"])] == [{Role.VIEWER}]
