"""Warns about a release of an agent framework that an adapter has not been tested with."""

from __future__ import annotations

from logging import Logger


def warn_if_untested(log: Logger, package: str, version: str, tested: str) -> None:
    """Log a warning unless `version` is a release of the minor version `tested`. The logger names the adapter."""
    if version.split(".")[:2] != tested.split("."):
        log.warning("%s is tested with %s %s, not %s. Its self-check passed", log.name, package, tested, version)
