"""Builds deploy/Dockerfile with buildah, and runs its entry points in a chroot. This needs root, but no registry."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.processes import CHECKOUT, spawn_async
from tests.system.deploy.containers import DEPLOY

PYTHON_VERSION = "3.15"
BASE_IMAGE = f"docker.io/library/python:{PYTHON_VERSION}-slim"
DEBIAN_RELEASE = "trixie"
PROGRAMS = ("buildah", "debootstrap", "micromamba")
PIP_FILES = ("/etc/pip.conf", "~/.config/pip/pip.conf", "~/.pip/pip.conf", "/etc/ssl/certs/ca-certificates.crt")


class Images:
    """The Dockerfile's two images, stored and unpacked in `folder`."""

    def __init__(self, folder):
        if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
            pytest.skip(f"building the image needs root and {', '.join(PROGRAMS)}; `.ci/run exhaustive` runs this test")
        self._folder = folder
        self._pip_variables = {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
        self.roots = {}
        self._configs = {}

        self._build_base()
        for stage in ("coordinator", "shop"):
            self._build(stage)

    def container(self, stage, arguments, environment, *, localize):
        """Like `containers.container`, with the image's files, user, variables and working directory."""
        config = self._configs[stage]
        # A container engine would read the user's group from the image too.
        chroot = [shutil.which("chroot"), f"--userspec={config['User']}", self.roots[stage]]
        command = [*config["Entrypoint"], *map(localize, arguments or config["Cmd"])]

        variables = dict(entry.split("=", 1) for entry in config["Env"])
        variables |= {name: localize(value) for name, value in environment.items()}
        directory = f"--chdir={config['WorkingDir']}"
        return spawn_async(*chroot, "env", directory, *command, env=variables, stdout=subprocess.PIPE)

    def _build_base(self):
        """Store Debian and conda-forge's Python under the name of the Dockerfile's base image."""
        container = self._buildah("from", "scratch")
        root = self._buildah("mount", container)
        subprocess.check_call(["debootstrap", "--variant=minbase", "--include=ca-certificates", DEBIAN_RELEASE, root])
        prefixes = [f"--prefix={root}/opt/python", "--relocate-prefix=/opt/python"]
        subprocess.check_call(
            ["micromamba", "create", "-qy", *prefixes, "-c", "conda-forge", f"python={PYTHON_VERSION}"]
        )

        variables = {"PATH": "/opt/python/bin:/usr/sbin:/usr/bin", **self._pip_variables}
        self._buildah("config", *(f"--env={name}={value}" for name, value in variables.items()), container)
        self._buildah("commit", "--rm", container, BASE_IMAGE)

    def _build(self, stage):
        # pip reaches its index with this machine's settings and certificates.
        paths = {Path(name).expanduser() for name in (*PIP_FILES, *self._pip_variables.values())}
        volumes = [f"--volume={path}:{path}:ro" for path in paths if path.is_absolute() and path.exists()]
        self._buildah(
            "bud",
            "--isolation=chroot",
            "--pull-never",
            f"--file={DEPLOY / 'Dockerfile'}",
            f"--ignorefile={DEPLOY / 'Dockerfile.dockerignore'}",
            f"--target={stage}",
            f"--tag={stage}",
            *volumes,
            CHECKOUT,
        )

        container = self._buildah("from", "--pull-never", stage)
        self.roots[stage] = Path(self._buildah("mount", container))
        self._configs[stage] = json.loads(self._buildah("inspect", container))["OCIv1"]["config"]

    def _buildah(self, *arguments):
        storage = ["--storage-driver=vfs", f"--root={self._folder}/storage", f"--runroot={self._folder}/run"]
        return subprocess.check_output(["buildah", *storage, *arguments], text=True).strip()
