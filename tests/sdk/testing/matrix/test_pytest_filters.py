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


@pytest.mark.nightly(region="eu")
class TestRefunds:
    @pytest.mark.fault_matrix(matrix_named("refund"), sample=True)
    def test_refund(self, fault_case): ...


def test_plain(): ...
"""

CARDS = f"""
import pytest
from {__name__} import matrix_named


@pytest.fixture(params=[pytest.param("test_visa", marks=pytest.mark.nightly)])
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
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = nightly\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    searched.clear()

    def selected_tests(*arguments, plugins=()):
        selected = Selected()
        options = ["--collect-only", "--disable-plugin-autoload", "--import-mode=importlib", "--assert=plain"]
        options += ["-pno:cacheprovider", "-pno:faulthandler", "-pno:unraisableexception"]
        assert pytest.main([*options, *arguments], plugins=[plugin, selected, *plugins]) == pytest.ExitCode.OK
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
    ("option", "expression", "tests", "matrices"),
    [
        ("-k", "test_order", {"test_order"}, {"order"}),
        ("-k", "test_plain or (test_refund and no-fault)", {"test_plain", "test_refund"}, {"refund"}),
        ("-k", "not REFUNDS", {"test_order", "test_plain"}, {"order"}),
        ("-m", "nightly", {"test_refund"}, {"refund"}),
        ("-m", "not nightly", {"test_order", "test_plain"}, {"order"}),
    ],
)
def test_a_filter_searches_no_other_matrix(collect, option, expression, tests, matrices):
    assert collect("test_shop.py", option, expression) == tests
    assert searched == matrices


@pytest.mark.parametrize(
    ("arguments", "tests"),
    [
        (["test_shop.py", "-k", "empty/no-fault"], {"test_order", "test_refund"}),
        (["test_shop.py", "-m", "fault_matrix and not nightly(region='us')"], {"test_order", "test_refund"}),
    ],
)
def test_a_filter_that_needs_the_cases_gets_them(collect, arguments, tests):
    assert collect(*arguments) == tests
    assert {f"test_{name}" for name in searched} == tests


def test_the_hook_of_an_installed_plugin_causes_no_search(collect):
    assert collect("test_shop.py", "-p", "hypothesispytest", "-m", "nightly") == {"test_refund"}
    assert searched == {"refund"}


@pytest.mark.parametrize(("option", "expression"), [("-k", "test_visa"), ("-m", "nightly")])
def test_the_parameter_of_a_fixture_selects_a_test(collect, option, expression):
    assert collect("test_cards.py", option, expression) == {"test_card"}


def test_a_marker_that_a_local_plugin_adds_to_single_cases_selects_them(collect):
    class Marker:
        def pytest_collection_modifyitems(self, items):
            for item in items:
                if item.name == "test_order[empty/no-fault]":
                    item.add_marker("nightly")

    assert collect("test_shop.py", "-m", "nightly", plugins=[Marker()]) == {"test_order", "test_refund"}
