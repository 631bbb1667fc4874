"""Supports `python -m amends.cli`."""

from __future__ import annotations

import sys

from amends.cli import main

sys.exit(main())
