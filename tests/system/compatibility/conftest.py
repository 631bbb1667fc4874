"""Provides the source trees of the releases, and ledgers and processes for them."""

from contextlib import AsyncExitStack

import pytest

from tests.support.release import (
    PREVIOUS_RELEASE,
    RELEASE_0_1_0_FIRST,
    RELEASE_0_1_0_SECOND,
    RELEASE_0_2_0,
    RELEASE_0_3_0,
    RELEASE_0_4_0,
    RELEASE_0_5_0,
    RELEASE_0_6_0,
    RELEASE_0_7_0,
    RELEASE_0_8_0,
    RELEASE_0_9_0,
    RELEASE_0_10_0,
    RELEASE_0_11_0,
    RELEASE_0_12_0,
    RELEASE_FIXTURES,
    release_fixtures_since,
    release_tree,
)


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture(scope="session")
def release_0_1_0_first():
    return release_tree(RELEASE_0_1_0_FIRST)


@pytest.fixture(scope="session")
def release_0_1_0_second():
    return release_tree(RELEASE_0_1_0_SECOND)


@pytest.fixture(scope="session")
def release_0_2_0():
    return release_tree(RELEASE_0_2_0)


@pytest.fixture(scope="session")
def release_0_3_0():
    return release_tree(RELEASE_0_3_0)


@pytest.fixture(scope="session")
def release_0_4_0():
    return release_tree(RELEASE_0_4_0)


@pytest.fixture(scope="session")
def release_0_5_0():
    return release_tree(RELEASE_0_5_0)


@pytest.fixture(scope="session")
def release_0_6_0():
    return release_tree(RELEASE_0_6_0)


@pytest.fixture(scope="session")
def release_0_7_0():
    return release_tree(RELEASE_0_7_0)


@pytest.fixture(scope="session")
def release_0_8_0():
    return release_tree(RELEASE_0_8_0)


@pytest.fixture(scope="session")
def release_0_9_0():
    return release_tree(RELEASE_0_9_0)


@pytest.fixture(scope="session")
def release_0_10_0():
    return release_tree(RELEASE_0_10_0)


@pytest.fixture(scope="session")
def release_0_11_0():
    return release_tree(RELEASE_0_11_0)


@pytest.fixture(scope="session")
def release_0_12_0():
    return release_tree(RELEASE_0_12_0)


@pytest.fixture(scope="session")
def previous_release():
    """The only release whose processes may run beside today's."""
    return release_tree(PREVIOUS_RELEASE)


@pytest.fixture(params=RELEASE_FIXTURES)
def each_release(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(params=release_fixtures_since("release_0_1_0_second"))
def later_release(request):
    """Each release that has steps written in Python, client-driven sagas and the ADK adapter."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=release_fixtures_since("release_0_2_0"))
def recent_release(request):
    """Each release that also has Pydantic payloads, embedded mode and the LangGraph adapter."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["sqlite", "postgresql"])
def ledger_url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'ledger.db'}"
    return request.getfixturevalue("postgres_database")


@pytest.fixture
async def running():
    """A function that starts a `Process`, which is killed after the test."""
    async with AsyncExitStack() as stack:

        async def start(process):
            stack.push_async_callback(process.kill)
            await process.start()
            return process

        yield start
