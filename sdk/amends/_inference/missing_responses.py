"""Reads a compensation's source to tell `if response is None: return` from an undo by key.

Both return without opening a barrier, but only the first may leave work in place. The analysis collects the work that
the function can do with None, and with a response, and compares the two.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterable
from typing import Any

from amends._inference import syntax
from amends._inference.code_analysis import reads_last_argument

_REPORTS = frozenset({"critical", "debug", "error", "exception", "inc", "info", "log", "print", "warn", "warning"})
_KEYS = frozenset({"action_key", "action_key_uuid"})


def may_skip_on_none(function: Callable[..., object], opens_barrier: Callable[[set[str]], bool]) -> bool:
    """Return whether a compensation that got None and opened no barrier may have skipped work for that reason.

    Args:
        function: The compensation.
        opens_barrier: Whether an expression of the function that has these names may open a barrier.
    """
    inner: Any = inspect.unwrap(function)
    if (tree := _parse(inner)) is None:
        return reads_last_argument(inner)
    parameters = [*tree.args.posonlyargs, *tree.args.args]
    response = parameters[-1].arg
    variables = {*inner.__code__.co_varnames, *inner.__code__.co_cellvars, "current_step"} - {response}
    with_none = _Work(response, is_none=True, opens_barrier=opens_barrier)
    with_response = _Work(response, is_none=False, opens_barrier=opens_barrier)
    with_none.follow(tree.body)
    with_response.follow(tree.body)
    instead = with_none.nodes - with_response.nodes
    skipped = with_response.nodes - with_none.nodes
    has_other_call = any(isinstance(node, ast.Expr) for node in instead)
    if has_other_call or not variables.isdisjoint(_names(instead)):  # the function has another way to undo
        # Beside a barrier, other work than an undo by key is more likely bookkeeping before an early return.
        is_bookkeeping = opens_barrier(_names(ast.walk(tree))) and _KEYS.isdisjoint(_names(with_none.nodes))
        if not is_bookkeeping:
            return False
    return with_none.may_branch or bool(skipped) or response in _names(with_none.nodes)


def _parse(function: Any) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    try:
        source = inspect.getsource(function)
        tree = syntax.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, TypeError, SyntaxError):
        return None
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            return node if node.name == function.__code__.co_name else None
    return None


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    named = [node for node in nodes if isinstance(node, ast.Name | ast.Attribute)]
    return {node.id if isinstance(node, ast.Name) else node.attr for node in named}


class _Work:
    """The call statements and names that can run, given whether the response is None. Logging is not work."""

    def __init__(self, response: str, is_none: bool, opens_barrier: Callable[[set[str]], bool]) -> None:
        self._response = response
        self._is_none = is_none
        self._opens_barrier = opens_barrier
        self.nodes: set[ast.AST] = set()
        self.may_branch = False  # A condition depends on the response and on something else.

    def follow(self, statements: list[ast.stmt]) -> bool:
        """Collect the work of a block. Return whether it always leaves the function."""
        return any(self._add(statement) for statement in statements)

    def _add(self, node: ast.AST) -> bool:
        """Collect the work of a node. Return whether it always leaves the function."""
        match node:
            case ast.If(test, body, orelse):
                return self._follow_if(test, body, orelse)
            case ast.IfExp(test, body, orelse):
                self._follow_choice(test, body, orelse)
            case ast.BoolOp():
                self._test(node, is_value=True)
            case ast.With(items, body) | ast.AsyncWith(items, body):
                if not self._opens_barrier(_names(inner for item in items for inner in ast.walk(item))):
                    self._add_all(items)
                    return self.follow(body)
                self.nodes.add(node)  # It was not entered, so its body cannot have skipped anything.
            case ast.Try(body, handlers, orelse, finalbody):
                leaves = [self.follow(body + orelse), *(self.follow(handler.body) for handler in handlers)]
                return self.follow(finalbody) or all(leaves)
            case ast.Raise():
                return True
            case ast.Expr(ast.Call(called) | ast.Await(ast.Call(called))) if _names([called]) & _REPORTS:
                pass
            case _:
                if isinstance(node, ast.Name | ast.Attribute) or (isinstance(node, ast.Expr) and _has_call(node)):
                    self.nodes.add(node)
                self._add_all(ast.iter_child_nodes(node))
                return isinstance(node, ast.Return)
        return False

    def _follow_if(self, test: ast.expr, body: list[ast.stmt], orelse: list[ast.stmt]) -> bool:
        if (truth := self._test(test)) is not None:
            return self.follow(body if truth else orelse)
        body_leaves = self.follow(body)
        orelse_leaves = self.follow(orelse)
        return body_leaves and orelse_leaves

    def _follow_choice(self, test: ast.expr, body: ast.expr, orelse: ast.expr) -> None:
        truth = self._test(test)
        if truth is None:
            self._add_all([body, orelse])
        else:
            self._add(body if truth else orelse)

    def _add_all(self, nodes: Iterable[ast.AST]) -> None:
        for node in nodes:
            self._add(node)

    def _test(self, node: ast.expr, *, is_value: bool = False) -> bool | None:
        """Return a condition's value if the response decides it. Only a condition that calls something is work."""
        match node:
            case ast.Name(name) if name == self._response:
                if is_value and not self._is_none:
                    self.nodes.add(node)
                return not self._is_none
            case ast.Compare(ast.Name(name), [operator], [ast.Constant(None)]) if name == self._response:
                return self._is_none == isinstance(operator, ast.Is | ast.Eq)
            case ast.Call(ast.Name("isinstance"), [ast.Name(name), ast.Name() | ast.Attribute()]) if (
                name == self._response
            ):
                return not self._is_none
            case ast.UnaryOp(ast.Not(), operand):
                truth = self._test(operand)
                return None if truth is None else not truth
            case ast.BoolOp():
                return self._test_operands(node, is_value=is_value)
            case _:
                if is_value or _has_call(node) or self._response in _names(ast.walk(node)):
                    self._add(node)
                return None

    def _test_operands(self, node: ast.BoolOp, *, is_value: bool) -> bool | None:
        """As `_test`, for `and` and `or`."""
        decisive = isinstance(node.op, ast.Or)  # the value that short-circuits
        is_known = True
        for operand in node.values:
            truth = self._test(operand, is_value=is_value)
            if truth is decisive:
                return decisive
            if truth is None:
                is_known = False
        if is_known:
            return not decisive
        if self._response in _names(ast.walk(node)):
            self.may_branch = True
        return None


def _has_call(node: ast.AST) -> bool:
    return any(isinstance(inner, ast.Call) for inner in ast.walk(node))
