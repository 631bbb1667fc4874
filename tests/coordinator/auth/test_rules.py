"""The allow-list, rate limit, redaction, auth file, settings and SDK credentials, without any connection."""

import stat
from dataclasses import dataclass, field
from datetime import UTC, datetime

import pytest
import trustme
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from amends import Credentials, CredentialsError
from amends._payloads import from_message, to_message
from amends._payloads.protos.proto_files import proto_sources
from amends_coordinator.auth.addresses import AllowList
from amends_coordinator.auth.authenticator import Authenticator
from amends_coordinator.auth.errors import OverloadedError, UnauthenticatedError
from amends_coordinator.auth.limits import Limits, Usage
from amends_coordinator.auth.principals import AuthFile, create_token
from amends_coordinator.auth.redaction import MASK, redacted
from amends_coordinator.definitions.protobuf.schema import Schema
from amends_coordinator.grpc_api.access import AccessRules
from amends_coordinator.security import Security
from amends_coordinator.settings import Settings, SettingsError, misspelt
from tests.support.security import Site, store
from vault.v1.vault_pb2 import StoreRequest

pytestmark = [pytest.mark.security, pytest.mark.unit]

EVERYTHING = "0.0.0.0/0 ::/0 *"


@pytest.mark.parametrize(
    ("entries", "allowed", "refused"),
    [
        (
            "private",
            "127.0.0.1 LOCALHOST 10.1.2.3 [::1] [fd12::1] [::ffff:10.0.0.1]",
            "203.0.113.9 172.32.0.1 payments",
        ),
        ("10.1.0.0/16, *.shop.svc", "10.1.9.9 a.shop.svc", "10.2.0.1 shop.svc a.shop.svc.test 127.0.0.1"),
        (EVERYTHING, "203.0.113.9 a.test", "169.254.0.1 [fe80::1] [::ffff:169.254.0.1] [fd00:ec2::1] 0.0.0.0 [::]"),
        (EVERYTHING, "1a.test", "2130706433 0x7f.1 0x7f000001 010.0.0.1 127.1 unix dns 224.0.0.1 [1:2]"),
    ],
)
def test_allow_list(entries, allowed, refused):
    hosts = f"{allowed} {refused}".split()
    assert [host for host in hosts if AllowList(entries).allows(f"{host}:7101")] == allowed.split()


def test_rate_limit_allows_a_burst_and_states_the_wait():
    now_s = 0.0
    usage = Usage(Limits(max_requests_per_s=4), lambda: now_s)
    for elapsed_s, accepted in ((0, 4), (0.25, 1), (100, 4)):
        now_s += elapsed_s
        for _ in range(accepted):
            usage.count_request()
        with pytest.raises(OverloadedError) as refused:
            usage.count_request()
        assert refused.value.retry_delay_s == 0.25


def mask(data):
    return redacted("vault.v1.StoreRequest", data, Schema(store.definition().descriptors))


def test_redaction_reaches_lists_maps_and_any():
    def around(inner):
        outer = StoreRequest(others=[inner], by_name={"key": inner})
        outer.extra.Pack(inner)
        return outer.SerializeToString()

    secret = StoreRequest(owner="kept", card="secret", pin=1234, codes=["secret"])
    assert mask(around(secret)) == around(StoreRequest(owner="kept", card=MASK))


@dataclass
class Card:
    holder: str
    number: str = field(repr=False)


def test_dataclass_field_without_repr_is_redacted():
    message = to_message(Card, Card("kept", "secret"))
    files = FileDescriptorSet()
    message.DESCRIPTOR.file.CopyToProto(files.file.add())
    message.ParseFromString(redacted(message.DESCRIPTOR.full_name, message.SerializeToString(), Schema(files)))
    assert from_message(Card, message) == Card("kept", MASK)
    assert "".join(proto_sources(files.file).values()).count("[debug_redact = true];") == 1


def test_redaction_drops_what_it_cannot_inspect():
    deep = StoreRequest(card="secret")
    for _ in range(1_000):
        deep.extra.Pack(deep)
    foreign = StoreRequest(extra={"type_url": "/other.Type", "value": b"secret"})
    unknown_field = b"\x7a\x06secret"
    corrupt = b"\x12\x06secret\xff"
    for data in (deep.SerializeToString(), foreign.SerializeToString(), unknown_field, corrupt):
        assert b"secret" not in mask(data)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('roles = "admin"\ncertificates = "a"', "principal #1 roles #1: Input should be 'viewer'"),
        ('roles = "viewer"', "needs token_sha256"),
        ('roles = "viewer"\ntoken_sha256 = "amends_secret"', "token_sha256: String should match"),
        ('roles = "viewer"\ntoken = "amends_secret"', "token: Extra inputs"),
        ('roles = "viewer"\ncertificates = "a"\ndefinitions = "order"', "`definitions` needs the initiator role"),
        ("token = amends_secret", "not valid TOML"),
    ],
)
def test_invalid_auth_file_is_explained_and_left_unchanged(tmp_path, text, message):
    file = tmp_path / "auth.toml"
    content = f'[[principal]]\nname = "a"\n{text}'
    file.write_text(content)
    with pytest.raises(CredentialsError, match=message) as error:
        create_token(file, name="b", roles=["viewer"])
    assert "amends_secret" not in str(error.value)
    assert file.read_text() == content


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_token_and_auth_files_work_in_windows_encodings(tmp_path, encoding):
    file = tmp_path / "auth.toml"
    (tmp_path / "token").write_text(create_token(file, name="ci", roles=["viewer"]) + "\r\n", encoding)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    file.write_text(file.read_text(), encoding, newline="\r\n")
    ((_, header),) = Credentials(token_file=tmp_path / "token").metadata()
    assert (await Authenticator(str(file)).by_header([header])).name == "ci"


def test_certificate_expires_on_an_open_connection(tmp_path):
    expired = trustme.CA().issue_cert("on-call.test", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    with pytest.raises(UnauthenticatedError, match="expired"):
        Authenticator(str(Site(tmp_path).auth_file)).by_certificate(
            expired.cert_chain_pems[0].bytes(), ["on-call.test"]
        )


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"host": "10.0.0.7", "auth_file": "a"}, "set all of"),
        ({"host": "10.0.0.7", "tls_cert_file": "a", "tls_key_file": "b"}, "set all of"),
        ({"tls_client_ca_file": "a"}, "also needs AMENDS_TLS_CERT_FILE"),
        ({"jwks": "a", "auth_file": "b", "jwt_issuer": "c"}, "also needs AMENDS_JWT_AUDIENCE"),
        ({"jwks": "http://localhost.test/keys"}, "https://"),
        ({"participant_allow_list": "10.0.0.0/33"}, "not a network"),
        ({"participant_allow_list": "10.*"}, "not a network"),
        ({"auth_file": "missing.toml"}, "cannot read missing.toml"),
        ({"tls_cert_file": __file__, "tls_key_file": __file__}, "must be a PEM certificate chain"),
    ],
)
def test_unsafe_or_incomplete_settings_stop_startup(values, message):
    with pytest.raises(SettingsError, match=message):
        Security(Settings.load(**values))


def test_default_limits_apply_only_with_authentication(tmp_path):
    assert Security(Settings.load(host="10.0.0.7", insecure=True)).rules == AccessRules()
    assert Security(Settings.load(max_streams=3)).rules.limits == Limits(max_streams=3)
    rules = Security(Settings.load(**Site(tmp_path).settings, host="10.0.0.7")).rules
    assert rules.limits.max_pending_starts > 0
    assert not rules.allow_list.allows("203.0.113.9:7101")


def test_client_variables_are_not_reported_as_misspelt():
    names = ("TOKEN", "TOKEN_FILE", "CA_FILE", "CERT_FILE", "KEY_FILE", "TLS")
    assert not misspelt({f"AMENDS_{name}": "set" for name in names})


def test_token_leaves_the_machine_in_plaintext_only_on_request():
    assert Credentials(token="t").tls_material(local=False) is not None
    assert Credentials(token="t").tls_material(local=True) is None
    assert Credentials(token="t", tls=False).tls_material(local=False) is None
    assert Credentials().tls_material(local=False) is None


def test_malformed_token_is_not_quoted():
    with pytest.raises(CredentialsError, match="printable ASCII") as error:
        Credentials(token="secret\nx: y")
    assert "secret" not in str(error.value)


@pytest.mark.parametrize("written", ["20200102", '"20200102"', "202001020000", "20200102000000", "1577923200"])
def test_expiry_of_only_digits_is_a_date_or_a_unix_time(written):
    content = f'[[principal]]\nname = "ci"\nroles = "viewer"\njwt_groups = "ci"\nexpires = {written}'
    assert AuthFile.parse("auth.toml", content.encode()).entries[0].expires == datetime(2020, 1, 2, tzinfo=UTC)


def test_appending_to_an_inline_array_names_the_cause(tmp_path):
    (file := tmp_path / "auth.toml").write_text("principal = []\n")
    with pytest.raises(CredentialsError, match=r"cannot append .* replace `principal = "):
        create_token(file, name="ci", roles=["viewer"])
    assert file.read_text() == "principal = []\n"
