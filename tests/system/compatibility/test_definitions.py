"""An upgrade of the SDK does not change a saga's definition, which would register a new version."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.definitions.protobuf.descriptors import ANNOTATIONS_FILE
from amends_coordinator.definitions.validation.registration import resolve
from tests.support.processes import CHECKOUT
from tests.support.release import python_path
from tests.system.compatibility import plain_payloads

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]


def definition(tree):
    command = (sys.executable, "-c", f"from {plain_payloads.__name__} import main; main()")
    environment = {**os.environ, "PYTHONPATH": python_path(tree)}
    sdk, content = subprocess.check_output(command, cwd=CHECKOUT, env=environment, text=True, timeout=120).splitlines()
    assert Path(sdk).is_relative_to(tree / "sdk")
    return SagaDefinition.FromString(bytes.fromhex(content))


def without_annotations_file(written):
    """That file gains a field with each new step option, and no version covers it."""
    files = written.descriptors.file
    del files[[file.name for file in files].index(ANNOTATIONS_FILE)]
    return written.SerializeToString(deterministic=True)


@pytest.mark.sampled(2)
def test_definition_without_validators_equals_that_of_the_release(recent_release):
    current, released = definition(CHECKOUT), definition(recent_release)

    assert resolve(current).version == resolve(released).version
    assert without_annotations_file(current) == without_annotations_file(released)
