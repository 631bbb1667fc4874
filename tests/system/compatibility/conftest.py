"""Provides the source trees of the releases."""

import pytest

from tests.support.release import (
    EIGHTH_RELEASE,
    FIFTH_RELEASE,
    FIRST_RELEASE,
    FOURTH_RELEASE,
    NINTH_RELEASE,
    RELEASE_FIXTURES,
    SECOND_RELEASE,
    SEVENTH_RELEASE,
    SIXTH_RELEASE,
    TENTH_RELEASE,
    THIRD_RELEASE,
    release_tree,
)


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture(scope="session")
def release():
    return release_tree(FIRST_RELEASE)


@pytest.fixture(scope="session")
def second_release():
    return release_tree(SECOND_RELEASE)


@pytest.fixture(scope="session")
def third_release():
    return release_tree(THIRD_RELEASE)


@pytest.fixture(scope="session")
def fourth_release():
    return release_tree(FOURTH_RELEASE)


@pytest.fixture(scope="session")
def fifth_release():
    return release_tree(FIFTH_RELEASE)


@pytest.fixture(scope="session")
def sixth_release():
    return release_tree(SIXTH_RELEASE)


@pytest.fixture(scope="session")
def seventh_release():
    return release_tree(SEVENTH_RELEASE)


@pytest.fixture(scope="session")
def eighth_release():
    return release_tree(EIGHTH_RELEASE)


@pytest.fixture(scope="session")
def ninth_release():
    return release_tree(NINTH_RELEASE)


@pytest.fixture(scope="session")
def tenth_release():
    return release_tree(TENTH_RELEASE)


@pytest.fixture(params=RELEASE_FIXTURES)
def each_release(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(params=RELEASE_FIXTURES[1:])
def later_release(request):
    """Each release that has steps written in Python, client-driven sagas and the ADK adapter."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=RELEASE_FIXTURES[2:])
def recent_release(request):
    """Each release that also has Pydantic payloads, embedded mode and the LangGraph adapter."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["sqlite", "postgresql"])
def ledger_url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'ledger.db'}"
    return request.getfixturevalue("postgres_database")
