"""Describes a function by its syntax tree, which is the same on every Python version. Its bytecode is not."""

from __future__ import annotations

import ast
import linecache
from functools import lru_cache
from types import CodeType, FunctionType
from typing import cast

from amends._inference import syntax

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_IGNORED_FIELDS = frozenset({"annotation", "returns", "type_params", "ctx", "kind"})


def outline_of(function: FunctionType) -> str | None:
    """Describe a function's body without its layout, docstring, local names and messages.

    Returns None if the source is missing, or has changed since the function was compiled.
    """
    code = function.__code__
    definitions, compiled = _parse("".join(linecache.getlines(code.co_filename, function.__globals__)))
    if code not in compiled:
        return None
    # Lambdas on one line cannot be told apart, so each stands for all of them.
    position = (code.co_name, code.co_firstlineno)
    candidates = [definition for definition in definitions if _position(definition) == position]
    if not candidates:
        return None
    return repr([_Outline(definition).of(definition.body) for definition in candidates])


@lru_cache(maxsize=16)
def _parse(source: str) -> tuple[list[_Definition], list[CodeType]]:
    """Return the functions of a module, as syntax trees and as code. Nothing is run."""
    try:
        tree = syntax.parse(source)
        compiled = [compile(source, "<source>", "exec", dont_inherit=True)]
    except (SyntaxError, ValueError):
        return [], []
    for code in compiled:  # It grows as nested code is found.
        compiled.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
    return [node for node in ast.walk(tree) if isinstance(node, _Definition)], compiled


def _position(node: _Definition) -> tuple[str, int]:
    if isinstance(node, ast.Lambda):
        return "<lambda>", node.lineno
    return node.name, min(part.lineno for part in (node, *node.decorator_list))


class _Outline:
    """Turns the nodes of one function into nested lists. Local variables are numbered by their first use."""

    def __init__(self, function: _Definition) -> None:
        nodes = list(ast.walk(function))
        self._locals = {node.arg for node in nodes if isinstance(node, ast.arg)}
        self._locals |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        self._numbers: dict[str, int] = {}

    def of(self, node: object) -> object:
        match node:
            case list():
                return [self.of(element) for element in cast("list[object]", node) if not _has_no_effect(element)]
            case ast.Name(id=name) | ast.arg(arg=name) if name in self._locals:
                return self._numbers.setdefault(name, len(self._numbers))
            case ast.Raise(exc=ast.Call(func=kind)):
                return ["Raise", self.of(kind)]
            case ast.Constant(value=value) | ast.MatchSingleton(value=value):
                return "text" if isinstance(value, str) and " " in value else repr(value)
            case ast.AST():
                # Newer Pythons add fields, which are empty in code that older ones can run.
                fields = [
                    [name, self.of(value)]
                    for name, value in ast.iter_fields(node)
                    if name not in _IGNORED_FIELDS and value
                ]
                return [type(node).__name__, *fields]
            case _:
                return node


def _has_no_effect(node: object) -> bool:
    """Match a docstring, and an assertion under `python -O`."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.Assert) and not __debug__)
