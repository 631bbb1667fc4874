"""Objects that a release pickled still load."""

import os
import pickle
import subprocess
import sys

import pytest

from amends.outbox import Event
from tests.support.release import THIRD_RELEASE, extract_release, python_path

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

PICKLE_AN_EVENT = """\
import datetime, pickle, sys
from amends.outbox import Event
now = datetime.datetime.now(datetime.UTC)
event = Event(event_id="e-1", topic="orders", key="o-1", payload=b"paid", content_type="text/plain", create_time=now)
pickle.dump(event, sys.stdout.buffer)
"""


def test_event_that_a_publisher_put_in_a_task_queue_loads(tmp_path):
    environment = os.environ | {"PYTHONPATH": python_path(extract_release(tmp_path, THIRD_RELEASE))}
    queued = subprocess.check_output([sys.executable, "-c", PICKLE_AN_EVENT], env=environment)
    event = pickle.loads(queued)  # noqa: S301 - this test wrote it
    assert b"amends._outbox.event" in queued
    assert isinstance(event, Event)
    assert (event.topic, event.payload) == ("orders", b"paid")
