"""Finds the tests that pytest's command line leaves out, so that their matrices need no search for cases.

pytest applies node ids, `-k` and `-m` only after it has parametrized every test, and has no public way to ask earlier.
If in doubt, a test counts as selected, and pytest filters its cases as usual.
"""

import ast
import re
from collections.abc import Callable
from pathlib import Path

import pytest

# A three-valued logic, in which `and` is the minimum and `or` is the maximum.
NO = -1
MAYBE = 0
YES = 1

WORD = re.compile(r"[^\s()]+")
OPERATORS = ("and", "or", "not")


def arguments_for(test: pytest.Item) -> list[str]:
    """Return the paths and node ids of the command line, except those that name another file, class or test."""
    own_names = test.nodeid.split("::")[1:]
    arguments: list[str] = []
    for argument in test.config.args:
        path, *names = argument.partition("[")[0].split("::")
        is_other_file = path.endswith(".py") and not test.path.match(Path(path).name)
        if not is_other_file and names == own_names[: len(names)]:
            arguments.append(argument)
    return arguments


def is_deselected(test: pytest.Item, *, has_fixtures: bool) -> bool:
    """Whether `-k` or `-m` will reject all of the test's cases."""
    markers = [mark.name for mark in test.iter_markers()]
    nodes = test.listchain()[2:]  # `-k` ignores the session and the root directory.
    keywords = " ".join([*markers, *(node.name for node in nodes)]).lower()
    absent = MAYBE if has_fixtures else NO  # A fixture or a parameter can still add an id and markers.

    def has_keyword(word: str) -> int:
        if word.lower() in keywords:
            return YES
        return absent if word.startswith("test_") else MAYBE  # Any other word may be in the name of a case.

    def has_marker(word: str) -> int:
        if word in markers:
            return YES
        return MAYBE if _project_may_add_markers(test.config) else absent

    options = test.config.option
    return NO in (_evaluate(options.keyword, has_keyword), _evaluate(options.markexpr, has_marker))


def _project_may_add_markers(config: pytest.Config) -> bool:
    """A conftest.py may mark a whole directory as `integration`, or single cases as `slow`, before `-m` applies.

    Installed plugins do not count. Many have these hooks, as Hypothesis does, but mark only their own kind of test.
    """
    installed = [plugin for plugin, _ in config.pluginmanager.list_plugin_distinfo()]
    hooks = config.hook.pytest_itemcollected.get_hookimpls() + config.hook.pytest_collection_modifyitems.get_hookimpls()
    return any(hook.plugin not in installed and not hook.function.__module__.startswith("_pytest.") for hook in hooks)


def _evaluate(expression: str, value_of: Callable[[str], int]) -> int:
    """Evaluate an expression of `-k` or `-m`. Its words become string literals, so that Python can parse it."""

    def value(node: ast.expr) -> int:
        match node:
            case ast.Constant(str(word)):
                return value_of(word)
            case ast.UnaryOp(ast.Not(), operand):
                return -value(operand)
            case ast.BoolOp(ast.And(), operands):
                return min(map(value, operands))
            case ast.BoolOp(ast.Or(), operands):
                return max(map(value, operands))
            case _:  # a marker with arguments
                return MAYBE

    source = WORD.sub(lambda word: word[0] if word[0] in OPERATORS else repr(word[0]), expression)
    try:
        return value(ast.parse(source.strip(), mode="eval").body)
    except SyntaxError:  # The option is empty, or pytest reports its error.
        return MAYBE
