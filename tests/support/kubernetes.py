"""Starts etcd and kube-apiserver on loopback. There is no controller, scheduler or kubelet, so no pod runs."""

import os
import secrets
import shutil
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
import trustme
import yaml

from tests.support.processes import CHECKOUT, free_port, spawn
from tests.support.waiting import eventually_blocking


@dataclass(frozen=True)
class ApiServer:
    """An administrator's access to the server, as an HTTP client and as a kubeconfig that names no other cluster."""

    http: httpx.Client
    kubeconfig: Path

    def request(self, method: str, path: str, **options) -> dict:
        """Return the JSON response, or fail with the server's message."""
        response = self.http.request(method, path, **options)
        assert response.is_success, response.text
        return response.json()


@contextmanager
def api_server(folder: Path) -> Iterator[ApiServer]:
    """Run the server with its files in `folder`, or skip the test if a program is missing."""
    etcd_url = f"http://127.0.0.1:{free_port()}"
    port = free_port()
    url = f"https://127.0.0.1:{port}"
    server_command = _server_command(folder, etcd_url, port)
    token = _write_credentials(folder)

    log_file = folder / "servers.log"
    with (
        log_file.open("w") as log,
        # The empty environment keeps out proxies and ETCD_* settings.
        spawn(etcd_command(folder, etcd_url), env={}, stdout=log, stderr=log) as etcd,
        spawn(server_command, env={}, stdout=log, stderr=log) as server,
        httpx.Client(
            base_url=url,
            headers={"Authorization": f"Bearer {token}"},
            verify=ssl.create_default_context(cafile=folder / "ca.pem"),
            trust_env=False,
            timeout=30,
        ) as http,
    ):

        def is_ready() -> bool:
            assert etcd.poll() is None, log_file.read_text()
            assert server.poll() is None, log_file.read_text()
            try:
                return http.get("/readyz").is_success
            except httpx.TransportError:
                return False

        eventually_blocking(is_ready, what=f"kube-apiserver is ready; see {log_file}", bound_s=90)
        yield ApiServer(http, _write_kubeconfig(folder, url, token))


def _program(name: str) -> str:
    folders = [str(CHECKOUT / ".tools" / folder) for folder in ("kubernetes/bin", "etcd/bin", "bin")]
    program = shutil.which(name, path=os.pathsep.join([*folders, os.environ["PATH"]]))
    if program is None:
        pytest.skip(f"{name} is not installed; `.ci/run` gets it from conda-forge")
    return program


def etcd_command(folder: Path, url: str) -> list[str]:
    """Return the command of a single etcd member, or skip the test if etcd is missing."""
    peer_url = f"http://127.0.0.1:{free_port()}"
    return [
        _program("etcd"),
        f"--data-dir={folder / 'etcd'}",
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls={peer_url}",
        f"--initial-advertise-peer-urls={peer_url}",
        f"--initial-cluster=default={peer_url}",
    ]


def _server_command(folder: Path, etcd_url: str, port: int) -> list[str]:
    return [
        _program("kube-apiserver"),
        f"--etcd-servers={etcd_url}",
        "--bind-address=127.0.0.1",
        f"--secure-port={port}",
        "--advertise-address=127.0.0.1",
        # The default reconciler refuses to advertise a loopback address.
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=10.0.0.0/24",
        f"--tls-cert-file={folder / 'server.pem'}",
        f"--tls-private-key-file={folder / 'server.key'}",
        f"--token-auth-file={folder / 'tokens.csv'}",
        "--authorization-mode=RBAC",
        # The server requires these three, although no test uses a service account's token.
        f"--service-account-issuer=https://127.0.0.1:{port}",
        f"--service-account-key-file={folder / 'server.key'}",
        f"--service-account-signing-key-file={folder / 'server.key'}",
    ]


def _write_credentials(folder: Path) -> str:
    """Write the server's certificate and token file, and return the administrator's token."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")

    certificate = authority.issue_cert("127.0.0.1")
    certificate.cert_chain_pems[0].write_to_path(folder / "server.pem")
    certificate.private_key_pem.write_to_path(folder / "server.key")

    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    return token


def _write_kubeconfig(folder: Path, url: str, token: str) -> Path:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": str(folder / "ca.pem")}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }

    path = folder / "kubeconfig"
    path.touch(mode=0o600)
    path.write_text(yaml.safe_dump(config))
    return path
