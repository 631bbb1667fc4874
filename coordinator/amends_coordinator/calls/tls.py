"""Opens channels to static participants, and says what goes with every call over them.

Reads secrets (certificates, keys, tokens) from their directory, by plain name, anew when they change.

What is in a file stands in no error and no log line: only the file's name and what is the matter with it.
"""

from __future__ import annotations

import re
import ssl
import stat
import time
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import grpc.aio

from amends_coordinator.ports.connections import SECRET_NAME

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from amends_coordinator.calls.tls import Secrets
    from amends_coordinator.ports.connections import StaticConnection, TlsOptions


AUTHORITIES_REMEMBERED = 32
"""Of so many files with authorities it is known whether they are any."""


@dataclass(frozen=True, slots=True)
class Material:
    """What the directory of secrets has for a connection just now.

    `files` are the contents of the TLS options' files: a channel is good for as long as they are the same. `metadata`
    goes with every call.
    """

    files: tuple[bytes, ...] = field(repr=False)
    metadata: tuple[tuple[str, str], ...] = field(repr=False)


def material(connection: StaticConnection, secrets: Secrets) -> Material:
    """Read what a connection needs.

    Raises:
        SecretError: a file can't be had.
    """
    names = connection.tls.files() if connection.tls is not None else ()
    files = tuple(secrets.content(name) if name else b"" for name in names)
    metadata = connection.headers
    if connection.token_file and connection.tls is not None:  # never in plain text
        metadata = (*metadata, ("authorization", f"Bearer {secrets.token(connection.token_file)}"))
    return Material(files, metadata)


def open_channel(
    connection: StaticConnection, found: Material, secrets: Secrets, options: Sequence[tuple[str, str | int]]
) -> grpc.aio.Channel:
    """A new channel.

    Raises:
        SecretError: a file doesn't hold what it should.
    """
    if connection.tls is None:
        return grpc.aio.insecure_channel(connection.target, options=options)
    check_files(connection.tls, secrets)
    authorities, chain, key = (content or None for content in found.files)
    credentials = grpc.ssl_channel_credentials(authorities, key, chain)
    name = connection.tls.server_name
    named = [("grpc.ssl_target_name_override", name), ("grpc.default_authority", name)] if name else []
    return grpc.aio.secure_channel(connection.target, credentials, options=[*options, *named])


def connection_faults(connection: StaticConnection, secrets: Secrets) -> dict[str, str]:
    """What keeps a connection from being used: sentences by the path of its field."""
    tls = connection.tls
    if tls is None:
        return {}
    needed: dict[str, Callable[[], object]] = {}
    for path, name in zip(("ca_file", "client_certificate_file", "client_key_file"), tls.files(), strict=True):
        if name:
            needed[f"tls.{path}"] = partial(secrets.content, name)
    if connection.token_file:
        needed["token_file"] = partial(secrets.token, connection.token_file)
    # Whether the files fit is worth asking once they are all there.
    return _refusals(needed) or _refusals({"tls": partial(check_files, tls, secrets)})


def _refusals(needed: Mapping[str, Callable[[], object]]) -> dict[str, str]:
    refusals: dict[str, str] = {}
    for path, look in needed.items():
        try:
            look()
        except SecretError as error:
            refusals[path] = str(error)
    return refusals


def check_files(tls: TlsOptions, secrets: Secrets) -> None:
    """Whether the files hold certificates and a key that fit: gRPC itself would say no more than that it can't connect.

    Raises:
        SecretError: one doesn't.
    """
    if tls.ca_file and not _holds_authorities(secrets.content(tls.ca_file)):
        raise SecretError(f"{tls.ca_file} in the directory of secrets holds no certificates of authorities in PEM")
    if tls.client_certificate_file:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        chain, key = secrets.path(tls.client_certificate_file), secrets.path(tls.client_key_file)
        try:
            context.load_cert_chain(chain, key, password=_no_password)
        except (ssl.SSLError, OSError, ValueError) as error:
            raise SecretError(
                f"{tls.client_certificate_file} and {tls.client_key_file} in the directory of secrets are no "
                "certificate chain and its key in PEM, without a password"
            ) from error


@lru_cache(maxsize=AUTHORITIES_REMEMBERED)
def _holds_authorities(content: bytes) -> bool:
    """Whether these are certificates in PEM; what stands between them may be in any language.

    Remembered, because a system's whole list takes 0.2 s to read: on the event loop, with every call that a participant
    is owed whose other files are at fault, that would stop everybody.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=content.decode("latin-1").encode("ascii", "replace").decode("ascii"))
    except (ssl.SSLError, ValueError):
        return False
    return True


def _no_password() -> str:
    """Nobody is there to type one."""
    raise ValueError("the key has a password")


if TYPE_CHECKING:
    from collections.abc import Callable

LARGEST_BYTES = 1 << 20
TRUSTED_FOR_S = 1.0
"""How long a file isn't looked at again, so that a call costs no look at the disk."""

TOKEN = re.compile(rb"[\x21-\x7e]{1,8192}")


class SecretError(Exception):
    """A secret can't be had. The message names the file and says what to do; it never has anything of its content."""


@dataclass(slots=True)
class _Known:
    """A file as it was read, and when it was last looked at."""

    stamp: tuple[int, int, int]
    content: bytes = field(repr=False)
    looked_s: float


class Secrets:
    """The files of one directory ("": there is none). Blocks on the disk, for one look at a file a second at most.

    Args:
        directory: where the files are.
        monotonic_s: a clock that never goes back, in seconds.
    """

    def __init__(self, directory: str, *, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self._directory = directory
        self._monotonic_s = monotonic_s
        self._known: dict[str, _Known] = {}

    def content(self, name: str) -> bytes:
        """What is in a file now; the same object for as long as it doesn't change.

        Raises:
            SecretError: there is no such file, or it can't be read.
        """
        now_s = self._monotonic_s()
        known = self._known.get(name)
        if known is not None and now_s - known.looked_s < TRUSTED_FOR_S:
            return known.content
        path = self.path(name)
        try:
            found = path.stat()
            stamp = (found.st_mtime_ns, found.st_size, found.st_ino)
            if known is None or known.stamp != stamp:
                known = _Known(stamp, _content(path, name, found.st_mode, found.st_size), now_s)
        except OSError as error:
            self._known.pop(name, None)
            raise SecretError(
                f"the coordinator can't read {name} in its directory of secrets ({error.strerror}); put it there, "
                "readable for the coordinator's user"
            ) from error
        known.looked_s = now_s
        self._known[name] = known
        return known.content

    def token(self, name: str) -> str:
        """The token in a file, without the white space around it. Raises as `content` does, and if it is none."""
        token = self.content(name).strip()
        if not TOKEN.fullmatch(token):
            raise SecretError(f"{name} in the directory of secrets holds no token: one line of printable ASCII")
        return token.decode("ascii")

    def path(self, name: str) -> Path:
        """Where a file is.

        Raises:
            SecretError: there is no directory, or the name is a path.
        """
        if not self._directory:
            raise SecretError(
                f"the coordinator has no directory of secrets to read {name} from; start it with AMENDS_SECRETS_DIR"
            )
        if not SECRET_NAME.fullmatch(name):
            raise SecretError("a secret is named by its plain file name, without any folder")
        return Path(self._directory) / name


def _content(path: Path, name: str, mode: int, size: int) -> bytes:
    if not stat.S_ISREG(mode):
        raise SecretError(f"{name} in the directory of secrets is no file; name a file")
    if size > LARGEST_BYTES:
        raise SecretError(f"{name} in the directory of secrets has {size} bytes; at most {LARGEST_BYTES} are read")
    with path.open("rb") as file:
        return file.read(LARGEST_BYTES)
