"""Sagas that release 0.11.0 began with zoned times and unsorted dicts finish, although it stored neither."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.release import CHECKOUT, python_path

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]


def output_of(tree, *arguments):
    command = [sys.executable, "-m", "tests.system.compatibility.zoned_bookings", *arguments]
    return subprocess.check_output(command, cwd=CHECKOUT, env=os.environ | {"PYTHONPATH": python_path(tree)})


@pytest.mark.sampled(1)
def test_replays_repeats_and_barrier_rows_match_and_the_versions_stay(release_0_11_0, ledger_url, tmp_path):
    database = tmp_path / "hotel.db"

    output_of(release_0_11_0, "begin", ledger_url, database)
    report = json.loads(output_of(CHECKOUT, "finish", ledger_url, database))

    assert report["results"] == [["UTC", "attic", "suite"]] * 2
    released_versions, current_versions = report["versions"]
    assert current_versions == released_versions
    with closing(sqlite3.connect(database)) as connection:
        assert sorted(connection.execute("SELECT saga_id FROM booking")) == [("declared",), ("function",)]
