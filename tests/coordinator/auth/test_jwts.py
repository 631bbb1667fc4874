"""JWT verification with keys from a file and from a local HTTP server."""

import asyncio
import json
import threading
import time
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from amends.cli.operator.connection import Connection
from amends.v1.operator_service_pb2 import GetCallerRequest
from amends_coordinator.auth import jwts
from amends_coordinator.auth.errors import KeysUnavailableError, UnauthenticatedError
from tests.support.security import INPUT, ISSUER, Issuer, signed, store
from tests.support.waiting import eventually

pytestmark = [pytest.mark.security, pytest.mark.version_matrix]

verifier = partial(jwts.JwtVerifier, issuer=ISSUER, audience="amends", groups_claim="groups")
CLAIMS = {"iss": ISSUER, "aud": "amends", "sub": "user-1", "exp": 2**32}


async def test_invalid_tokens_are_refused_with_the_reason(site):
    sign = site.issuer.sign
    for token, message in {
        sign(exp=time.time() - 1): "expired",
        sign(exp=None): "needs the claims",
        sign(aud=None): "needs the claims",
        sign(exp=float("inf")): "malformed",
        sign(nbf=time.time() + 300): "not valid yet",
        sign(aud="other"): "wrong audience",
        sign(iss=ISSUER[:-1]): "wrong issuer",
        sign(sub="a\x00"): "printable",
        Issuer().sign(): "known key",
        jwt.encode(CLAIMS, None, "none"): "known key",
        signed(CLAIMS, "s" * 32, "HS256"): "known key",
        "a.b.c": "malformed",
    }.items():
        with pytest.raises(UnauthenticatedError, match=message):
            await verifier(site.settings["jwks"]).verify(token)


async def test_group_claims_of_common_providers(site):
    for claim, claims, groups in [
        ("realm_access.roles", {"realm_access": {"roles": ["a", "b"]}}, {"a", "b"}),
        ("https://app.test/roles", {"https://app.test/roles": ["a"]}, {"a"}),
        ("scope", {"scope": "a b"}, {"a", "b"}),
        ("groups", {"groups": "not sre"}, {"not sre"}),
        ("sub.missing", {}, set()),
    ]:
        found = await verifier(site.settings["jwks"], groups_claim=claim).verify(site.issuer.sign(**claims))
        assert found.groups == groups


async def test_rsa_key_without_alg_beside_unusable_keys(site):
    key = rsa.generate_private_key(65_537, 2_048)
    public = jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)
    (site.folder / "jwks.json").write_text(json.dumps({"keys": [public | {"alg": "RSA-OAEP"}, {"kty": "new"}, public]}))
    for algorithm in ("RS256", "PS256"):
        token = signed(CLAIMS, key, algorithm)
        assert (await verifier(site.settings["jwks"]).verify(token)).subject == "user-1"


class Provider(BaseHTTPRequestHandler):
    """Serves `server.reply`: a status and a body, "hang" or "drop"."""

    def do_GET(self):
        self.server.fetch_count += 1
        if (reply := self.server.reply) == "hang":
            self.server.released.wait(30)
        elif reply != "drop":
            self.send_response(reply[0])
            self.end_headers()
            self.wfile.write(reply[1].encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def provider(site, monkeypatch):
    monkeypatch.setattr(jwts, "MIN_REFRESH_S", 0.02)
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        server.reply = (200, site.issuer.jwks)
        server.released = threading.Event()
        server.fetch_count = 0
        site.settings["jwks"] = f"http://127.0.0.1:{server.server_port}/jwks.json"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.released.set()
        server.shutdown()


OUTAGES = {
    "dropped": "drop",
    "slow": "hang",
    "5xx": (503, ""),
    "html": (200, "<html>"),
    "nested": (200, "[" * 5_000),
    "no body": (200, ""),
    "no keys": (200, '{"keys": []}'),
}


@pytest.mark.parametrize("outage", OUTAGES)
async def test_unknown_key_is_unavailable_only_during_an_outage(site, provider, monkeypatch, outage):
    verify = verifier(site.settings["jwks"]).verify
    successor = Issuer("k2")
    await verify(site.issuer.sign())

    with monkeypatch.context() as patch:
        patch.setattr(jwts, "KEY_WAIT_S", 0.2)
        provider.reply = OUTAGES[outage]

        for node in (verify, verifier(site.settings["jwks"]).verify):  # with cached keys, and just started
            with pytest.raises(KeysUnavailableError):
                await node(successor.sign())
        assert (await verify(site.issuer.sign(sub="cached"))).subject == "cached"

        with pytest.raises(UnauthenticatedError, match="known key"):
            await verify(Issuer("k1").sign())

    provider.reply = (200, successor.jwks)
    provider.released.set()
    with suppress(KeysUnavailableError):  # it may share the last failing fetch
        await verify(successor.sign())

    await verify(successor.sign())
    with pytest.raises(UnauthenticatedError, match="known key"):
        await verify(site.issuer.sign())


async def test_key_published_just_after_a_fetch_is_accepted_and_fetches_are_shared(site, provider, monkeypatch):
    verify = verifier(site.settings["jwks"]).verify
    successor = Issuer("k2")
    await verify(site.issuer.sign())
    provider.reply = (200, successor.jwks)
    await asyncio.gather(*(verify(successor.sign(sub=str(number))) for number in range(20)))
    assert provider.fetch_count == 2
    provider.reply = (500, "")
    monkeypatch.setattr(jwts, "MAX_KEY_AGE_S", 0)
    with pytest.raises(KeysUnavailableError):
        await verify(successor.sign())


async def test_unknown_key_is_unavailable_while_the_file_is_invalid(site):
    verify = verifier(site.settings["jwks"]).verify
    (site.folder / "jwks.json").write_text('{"ke')
    await verify(site.issuer.sign())
    with pytest.raises(KeysUnavailableError):
        await verify(Issuer("k2").sign())


async def test_sdk_cli_and_registration_retry_until_the_provider_is_back(site, provider):
    provider.reply = (503, "")
    site.tokens["vault"] = token = site.issuer.sign()

    async def register():
        async with site.participant():
            pass

    async with site.coordinator(), site.client(token) as client:
        cli = Connection(site.address, site.credentials(token))
        calls = asyncio.gather(
            client.start(store, INPUT), cli.call(cli.operator.GetCaller, GetCallerRequest()), register()
        )

        await eventually(lambda: provider.fetch_count >= 4, what="the callers have retried")
        provider.reply = (200, site.issuer.jwks)

        assert (await calls)[1].name == "jwt:user-1"
        await cli.close()
