"""Runs `amends` commands from a JSON list on stdin and prints their exit codes and output as JSON."""

from __future__ import annotations

import json
import sys

from typer.testing import CliRunner

from amends.cli.app import app


def main() -> None:
    runs = [CliRunner().invoke(app, arguments) for arguments in json.load(sys.stdin)]
    json.dump([[run.exit_code, run.output] for run in runs], sys.stdout)


if __name__ == "__main__":
    main()
