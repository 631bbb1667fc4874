"""pytest searches only the matrices of the selected tests. Each test records whose worlds a collection creates."""

import sys
from contextlib import nullcontext

import pytest

from amends import RunningSaga, Service
from amends.testing import FaultMatrix, plugin
from tests.sdk.testing.renewals import DAY

SHOP = f"""
import pytest
from {__name__} import matrix_named


@pytest.mark.fault_matrix(matrix_named("order"), sample=True)
def test_order(fault_case): ...


class TestRefunds:
    @pytest.mark.fault_matrix(matrix_named("refund"), sample=True)
    def test_refund(self, fault_case): ...


def test_plain(): ...
"""

CARDS = f"""
import pytest
from {__name__} import matrix_named


@pytest.fixture(params=["visa"])
def card(): ...


@pytest.mark.fault_matrix(matrix_named("card"), sample=True)
def test_card(fault_case, card): ...
"""

flows = Service("filters.Flows", barrier=False)
searched = set()


@flows.saga(timeout=DAY)
async def empty(saga: RunningSaga) -> None:
    """A saga without steps has the shortest search."""


class World:
    def participants(self):
        return {"shop": [flows]}

    def check(self, end):
        """The saga has no data."""


def matrix_named(name):
    def world():
        searched.add(name)
        return nullcontext(World())

    return FaultMatrix(empty(), world=world)


class Selected:
    """A plugin that records the tests that pytest would run."""

    def pytest_collection_finish(self, session):
        # A marked test that the plugin has wrongly left without cases must not count as selected.
        runnable = [item for item in session.items if "empty/" in item.name or item.name == "test_plain"]
        self.names = {item.originalname for item in runnable}


@pytest.fixture
def collect(tmp_path, monkeypatch):
    """Return a function that collects in this process, which saves the imports of a new one."""
    (tmp_path / "test_shop.py").write_text(SHOP)
    (tmp_path / "test_cards.py").write_text(CARDS)
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    searched.clear()

    def selected_tests(*arguments):
        selected = Selected()
        options = ["--collect-only", "--disable-plugin-autoload", "--import-mode=importlib", "--assert=plain"]
        options += ["-pno:cacheprovider", "-pno:faulthandler", "-pno:unraisableexception"]
        assert pytest.main([*options, *arguments], plugins=[plugin, selected]) == pytest.ExitCode.OK
        return selected.names

    yield selected_tests

    sys.modules.pop("test_shop", None)
    sys.modules.pop("test_cards", None)


@pytest.mark.parametrize(
    ("arguments", "tests", "matrices"),
    [
        (["test_shop.py::test_order"], {"test_order"}, {"order"}),
        (["test_shop.py::test_plain"], {"test_plain"}, set()),
        (["test_shop.py::TestRefunds"], {"test_refund"}, {"refund"}),
        (["test_shop.py::test_order[empty/no-fault]", "test_shop.py::test_plain"], {"test_order", "test_plain"}, set()),
        (["test_shop.py::test_plain", "test_cards.py"], {"test_plain", "test_card"}, set()),
    ],
)
def test_a_node_id_searches_no_other_matrix(collect, arguments, tests, matrices):
    assert collect(*arguments) == tests
    assert searched == matrices


@pytest.mark.parametrize(
    ("keyword", "tests", "matrices"),
    [
        ("test_order", {"test_order"}, {"order"}),
        ("test_plain", {"test_plain"}, set()),
        ("test_shop", {"test_order", "test_refund", "test_plain"}, {"order", "refund"}),
        ("empty/no-fault", {"test_order", "test_refund"}, {"order", "refund"}),
        ("test_plain or test_refund", {"test_plain", "test_refund"}, {"order", "refund"}),
    ],
)
def test_only_a_keyword_that_names_a_test_searches_no_other_matrix(collect, keyword, tests, matrices):
    assert collect("test_shop.py", "-k", keyword) == tests
    assert searched == matrices
