"""JWT verification with keys from a file and from a local HTTP server."""

import json
import threading
import time
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from amends_coordinator.auth import jwts
from amends_coordinator.auth.errors import KeysUnavailableError, UnauthenticatedError
from tests.support.security import ISSUER, Issuer

pytestmark = pytest.mark.security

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
        jwt.encode(CLAIMS, "s" * 32, "HS256"): "known key",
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
        assert (await verifier(site.settings["jwks"]).verify(jwt.encode(CLAIMS, key, algorithm))).subject == "user-1"


async def test_url_keys_rotate_and_survive_a_short_outage(site, monkeypatch):
    file, old, successor = site.folder / "jwks.json", site.issuer.sign(), Issuer("k2")
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site.folder)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            verify = verifier(f"http://127.0.0.1:{server.server_port}/jwks.json").verify
            await verify(old)
            file.write_text(successor.jwks)
            with pytest.raises(UnauthenticatedError):  # too soon for another fetch
                await verify(successor.sign())
            monkeypatch.setattr(jwts, "MIN_REFRESH_S", 0)
            await verify(successor.sign())
            file.unlink()
            with pytest.raises(UnauthenticatedError, match="known key"):
                await verify(old)
            assert (await verify(successor.sign())).subject == "user-1"
            monkeypatch.setattr(jwts, "MAX_KEY_AGE_S", 0)
            with pytest.raises(KeysUnavailableError):
                await verify(successor.sign())
        finally:
            server.shutdown()
