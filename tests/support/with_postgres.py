"""`python -m tests.support.with_postgres VARIABLE COMMAND...` runs a command with the URL of a temporary PostgreSQL."""

import os
import subprocess
import sys

from tests.support.postgres import NOT_TESTED, PostgresServer, find_package


def main(variable, *command):
    package = find_package()
    if package is None:
        sys.stderr.write(f"{NOT_TESTED}\n")
        return 0

    server = PostgresServer(package)
    try:
        environment = os.environ | {variable: server.url("postgres")}
        return subprocess.run(command, env=environment, check=False).returncode
    finally:
        server.stop()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
