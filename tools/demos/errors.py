"""The demo's exception."""

from __future__ import annotations


class DemoFailedError(Exception):
    """The demo cannot continue. The message gives the cause and where to look."""
