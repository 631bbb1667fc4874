"""Finds the faults of PEM certificates and keys that gRPC would report only as a failed connection.

The `ssl` module checks that the files parse and belong together. It exposes neither dates nor key types, and the base
SDK does not depend on `cryptography`, so this module reads those fields from the DER structure (RFC 5280, section 4.1).
"""

from __future__ import annotations

import base64
import os
import re
import ssl
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from amends._shared.inputs import as_pem

_PEM = re.compile(rb"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----([^-]*)-----END [A-Z0-9 ]+-----")
_VERSION_TAG = 0xA0
_EXTENSIONS_TAG = 0xA3
_UTC_TIME_TAG = 0x17

# Object identifiers, as the hexadecimal form of their DER content.
_EC_KEY = "2a8648ce3d0201"
_USABLE_KEYS = {"2a864886f70d010101": "RSA", "2a8648ce3d030107": "P-256", "2b81040022": "P-384"}
_OTHER_KEYS = {"2b6570": "Ed25519", "2b6571": "Ed448", "2b81040023": "P-521", "2a864886f70d01010a": "RSA-PSS"}
_EXTENDED_KEY_USAGE = "551d25"
_SERVER_AUTH = "2b06010505070301"
_CLIENT_AUTH = "2b06010505070302"


class _Element(NamedTuple):
    """One DER element. The content of a sequence is its elements, one after the other."""

    tag: int
    content: bytes


@dataclass(frozen=True, slots=True)
class Certificate:
    """The fields of an X.509 certificate that decide whether gRPC can use it. Times are Unix times."""

    not_before_s: float
    not_after_s: float
    key_type: str
    self_issued: bool
    allows_server: bool
    allows_client: bool

    def date_problem(self) -> str:
        if time.time() < self.not_before_s:
            return f"is not valid until {datetime.fromtimestamp(self.not_before_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
        if time.time() > self.not_after_s:
            return f"expired at {datetime.fromtimestamp(self.not_after_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
        return ""

    def lifetime_used(self) -> float:
        """Return the share of the validity period that has passed. It exceeds 1 after the expiry."""
        return (time.time() - self.not_before_s) / max(1.0, self.not_after_s - self.not_before_s)


def ca_problem(content: bytes) -> str:
    """Say why a CA bundle is unusable, as the predicate of a sentence, or return an empty string."""
    if not _has_ca_certificates(content):
        return "contains no PEM CA certificates, or a damaged one"
    if _is_truncated(content):
        return "is incomplete: a PEM block has no END line"
    problems = [certificate.date_problem() for certificate in read_certificates(content)]
    if problems and all(problems):
        return f"has no CA certificate that is valid now: the first {problems[0]}"
    return ""


def key_pair_problem(cert_file: str | Path, key_file: str | Path, chain: bytes, *, server: bool = False) -> str:
    """Say why a certificate and its key are unusable, or return an empty string. `chain` is `cert_file`'s content."""
    if _is_truncated(chain):
        return "the certificate file is incomplete: a PEM block has no END line"
    if problem := _load_problem(cert_file, key_file):
        return problem
    if not (certificates := read_certificates(chain)):
        return "the certificate is malformed"

    leaf = certificates[0]
    if leaf.key_type not in _USABLE_KEYS:
        name = _OTHER_KEYS.get(leaf.key_type, "this type of")
        return f"gRPC cannot use {name} keys; use one of {', '.join(_USABLE_KEYS.values())}"
    if server and not leaf.allows_server:
        return "the certificate's extended key usage does not allow server authentication"
    if problem := leaf.date_problem():
        return f"the certificate {problem}"

    # Peers have their own copy of a root, and can bypass an expired cross-signature further up the chain.
    if len(certificates) < 2 or certificates[1].self_issued:
        return ""
    problem = certificates[1].date_problem()
    return f"the intermediate certificate {problem}" if problem else ""


def client_renewal_problem(in_use: bytes, renewal: bytes) -> str:
    """Say why a renewal must not replace a client's certificate, or return an empty string.

    A server that asks for no certificate accepts any, so only the loss of a working one is a fault.
    """
    old_chain = read_certificates(in_use)
    if not old_chain or not old_chain[0].allows_client or old_chain[0].date_problem():
        return ""
    new_chain = read_certificates(renewal)
    if new_chain and not new_chain[0].allows_client:
        return "the renewed certificate's extended key usage does not allow client authentication"
    return ""


@lru_cache(maxsize=32)
def read_certificates(content: bytes) -> tuple[Certificate, ...]:
    """Return the certificates of a PEM file, or none if one is malformed."""
    try:
        return tuple(_certificate(base64.b64decode(text)) for text in _PEM.findall(content))
    except (ValueError, IndexError):
        return ()


def _is_truncated(content: bytes) -> bool:
    return content.count(b"-----BEGIN") != content.count(b"-----END")


@lru_cache(maxsize=32)
def _has_ca_certificates(content: bytes) -> bool:
    """Text between the certificates may be non-ASCII.

    Cached because parsing a system CA bundle blocks the event loop for 0.2 s, and an invalid key repeats the check.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=content.decode("latin-1").encode("ascii", "replace").decode("ascii"))
    except (ssl.SSLError, ValueError):
        return False
    return True


def _load_problem(cert_file: str | Path, key_file: str | Path) -> str:
    expected = "the files must be a PEM certificate chain and its key, without a password"
    try:
        with _pem_path(cert_file) as chain, _pem_path(key_file) as key:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(chain, key, password=_no_password)
    except ssl.SSLError as error:
        if error.reason in {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
            return f"{expected}, but the key belongs to another certificate"
        return f"{expected} (OpenSSL: {error.reason})" if error.reason else expected
    except ValueError:
        return f"{expected}, but the key is encrypted"
    except OSError:
        return expected
    return ""


@contextmanager
def _pem_path(file: str | Path) -> Generator[str | Path]:
    """Yield a path to the content that gRPC gets. OpenSSL reads only files, and a copy of a key must stay in memory."""
    content = Path(file).read_bytes()
    if as_pem(content) == content:
        yield file
    elif hasattr(os, "memfd_create"):
        with os.fdopen(os.memfd_create("pem"), "wb", buffering=0) as copy:
            copy.write(as_pem(content))
            yield f"/proc/self/fd/{copy.fileno()}"
    else:  # macOS and conda's builds of Python lack that function.
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb"):
            with os.fdopen(writing, "wb", buffering=0) as copy:
                os.set_blocking(writing, False)  # A pipe holds 64 KiB, which is far more than a chain needs.
                copy.write(as_pem(content))
            yield f"/dev/fd/{reading}"


def _no_password() -> str:
    """Stop OpenSSL from prompting on the terminal."""
    raise ValueError("the key has a password")


def _certificate(der: bytes) -> Certificate:
    tbs_certificate = _first(_first(der))
    fields = [field for field in _elements(tbs_certificate) if field.tag != _VERSION_TAG]
    _, _, issuer, validity, subject, public_key = (field.content for field in fields[:6])
    not_before_s, not_after_s = (_time_s(tag, content) for tag, content in _elements(validity))
    algorithm = _hex_contents(_first(public_key))  # its identifier, then its parameters, such as a curve
    usages = _extended_key_usages(fields)
    return Certificate(
        not_before_s,
        not_after_s,
        key_type=algorithm[1] if algorithm[0] == _EC_KEY else algorithm[0],
        self_issued=issuer == subject,
        allows_server=all(_SERVER_AUTH in _hex_contents(usage) for usage in usages),
        allows_client=all(_CLIENT_AUTH in _hex_contents(usage) for usage in usages),
    )


def _extended_key_usages(fields: list[_Element]) -> list[bytes]:
    """Return the purposes that each extended key usage extension lists, as consecutive DER elements."""
    usages: list[bytes] = []
    for field in fields:
        if field.tag == _EXTENSIONS_TAG:
            for _, extension in _elements(_first(field.content)):
                if _first(extension).hex() == _EXTENDED_KEY_USAGE:
                    value = _elements(extension)[-1].content
                    usages.append(_first(value))
    return usages


def _hex_contents(der: bytes) -> list[str]:
    return [element.content.hex() for element in _elements(der)]


def _elements(der: bytes) -> list[_Element]:
    """Split consecutive DER elements into their tags and contents."""
    elements: list[_Element] = []
    while der:
        start = 2
        length = der[1]
        if length & 0x80:  # the long form, in which the other bits count the bytes of the length
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        elements.append(_Element(tag=der[0], content=der[start : start + length]))
        der = der[start + length :]
    return elements


def _first(der: bytes) -> bytes:
    """Return the content of the first element."""
    return _elements(der)[0].content


def _time_s(tag: int, content: bytes) -> float:
    century = ""
    if tag == _UTC_TIME_TAG:  # its year has two digits, and is from 1950 to 2049
        century = "20" if content < b"50" else "19"
    return datetime.strptime(century + content.decode(), "%Y%m%d%H%M%S%z").timestamp()
