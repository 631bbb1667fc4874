"""Loads certificates, keys and other credential files, and reloads them when they change.

The SDK and the coordinator share this module. Errors and logs name a file but never quote it.
"""

from __future__ import annotations

import codecs
import logging
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Generic, TypeVar

import grpc

from amends.errors import CredentialsError as CredentialsError  # noqa: PLC0414 - exported for the coordinator

T = TypeVar("T")

log = logging.getLogger("amends.credentials")

RELOAD_INTERVAL_S = 1.0


class WatchedFiles(Generic[T]):
    """A value parsed from files. Thread-safe.

    `parse` receives each file's content, which is empty for an empty path. If the first load fails, the constructor
    raises `CredentialsError`. A later failure is logged and the last valid value stays, because a rotation replaces a
    certificate and its key one after the other.
    """

    def __init__(self, paths: Sequence[str], parse: Callable[..., T]) -> None:
        self._paths, self._parse = paths, parse
        self._lock = threading.Lock()
        self._contents = self._read()
        self._value = parse(*self._contents)
        self._checked_s = time.monotonic()
        self._last_error = ""

    def get(self) -> T:
        """Return the value. It is the same object until the files change."""
        if time.monotonic() - self._checked_s >= RELOAD_INTERVAL_S and self._lock.acquire(blocking=False):
            try:
                self._reload()
                self._last_error = ""
            except CredentialsError as error:
                if self._last_error != str(error):
                    log.warning("keeping the previous credentials: %s", error)
                self._last_error = str(error)
            finally:
                self._checked_s = time.monotonic()
                self._lock.release()
        return self._value

    def _reload(self) -> None:
        if (contents := self._read()) != self._contents:
            value = self._parse(*contents)
            if self._read() == contents:  # OpenSSL validates by path, so it may have seen newer files
                self._contents, self._value = contents, value

    def _read(self) -> list[bytes]:
        try:
            return [as_utf8(Path(path).read_bytes()) if path else b"" for path in self._paths]
        except OSError as error:
            raise CredentialsError(f"cannot read {error.filename}: {error.strerror}") from None


def as_utf8(content: bytes) -> bytes:
    """Convert UTF-16, which `>` writes in Windows PowerShell, and remove byte order marks."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        content = content.decode("utf-16", "replace").encode()
    return content.replace(codecs.BOM_UTF8, b"")  # a bundle of concatenated files can contain several


@dataclass(frozen=True, slots=True)
class TlsMaterial:
    """PEM CA certificates, and a certificate chain with its key. Each may be empty."""

    ca: bytes = field(repr=False)
    chain: bytes = field(repr=False)
    key: bytes = field(repr=False)

    def for_channel(self) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(self.ca or None, self.key or None, self.chain or None)

    def for_server(self) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(self.key, self.chain)], self.ca or None)


def watch_tls(ca_file: str, cert_file: str, key_file: str) -> WatchedFiles[TlsMaterial]:
    """Load and validate TLS files. gRPC would report an invalid one only as a failed connection."""

    def parse(ca: bytes, chain: bytes, key: bytes) -> TlsMaterial:
        if ca_file and not has_ca_certificates(ca):
            raise CredentialsError(f"{ca_file} contains no PEM CA certificates")
        if cert_file and not is_key_pair(cert_file, key_file):
            raise CredentialsError(
                f"{cert_file} and {key_file} must be a PEM certificate chain and its key, without a password"
            )
        return TlsMaterial(ca, chain, key)

    return WatchedFiles((ca_file, cert_file, key_file), parse)


def server_credentials(files: WatchedFiles[TlsMaterial]) -> grpc.ServerCredentials:
    """Return one port's credentials, which follow the files. With a CA, clients need a certificate."""
    initial = served = files.get()

    def fetch() -> Any:  # Any: the stubs omit None, which keeps gRPC from rebuilding its TLS context per handshake
        nonlocal served
        previous, served = served, files.get()
        return None if served is previous else served.for_server()

    return grpc.dynamic_ssl_server_credentials(initial.for_server(), fetch, bool(initial.ca))


@lru_cache(maxsize=32)
def has_ca_certificates(content: bytes) -> bool:
    """Return whether `content` has PEM certificates. Text between them may be non-ASCII.

    Cached because parsing a system CA bundle blocks the event loop for 0.2 s, and an invalid key repeats the check.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=content.decode("latin-1").encode("ascii", "replace").decode("ascii"))
    except (ssl.SSLError, ValueError):
        return False
    return True


def is_key_pair(cert_file: str | Path, key_file: str | Path) -> bool:
    """Return whether the files hold a PEM certificate chain and its unencrypted key."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert_file, key_file, password=_no_password)
    except (OSError, ValueError):
        return False
    return True


def _no_password() -> str:
    """Stop OpenSSL from prompting on the terminal."""
    raise ValueError("the key has a password")
