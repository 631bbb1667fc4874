"""Provides the source tree of the first release."""

import pytest

from tests.support.release import extract_release


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    return extract_release(tmp_path_factory.mktemp("release"))
