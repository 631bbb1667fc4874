"""Reads the bytecode of default factories and validators, to learn what they do without running them.

The coordinator cannot run Python. It may store a factory's result only if every call returns the same value, and it may
read a field that came from JSON only if no validator would have changed it. Where the code is unclear, the answer here
is the one that leads to a refusal.
"""

from __future__ import annotations

import builtins
import dis
import inspect
import sys
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import pairwise
from types import BuiltinMethodType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from google.protobuf.message import Message

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

_CLOCKS = frozenset({"now", "utcnow", "today"})
_VARYING_MODULES = frozenset(
    {"uuid", "random", "secrets", "time", "ulid", "nanoid", "shortuuid", "uuid6", "uuid_utils"}
)
_VARYING_NAMES = _CLOCKS | {"next", "urandom", "uuid1", "uuid4", "uuid6", "uuid7"}
_MUTATING_FUNCTIONS = frozenset({"heapify", "heappop", "heappush", "insort", "insort_left", "insort_right", "shuffle"})
_MUTATORS = _MUTATING_FUNCTIONS | frozenset({
    "add", "append", "clear", "difference_update", "discard", "extend", "insert", "intersection_update", "pop",
    "popitem", "remove", "reverse", "setdefault", "sort", "symmetric_difference_update", "update",
})  # fmt: skip
_MUTATING_OPCODES = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_SETTERS = frozenset({"setattr", "__setattr__"})
_DATA = (str, bytes, int, float, Decimal, UUID, date, time, timedelta, tuple, list, dict, set, frozenset, Enum, Message)
_PURE_CALLABLES = (range, sorted, len, min, max, sum, zip)
_PURE_MODULES = frozenset({"collections", "copy", "datetime", "decimal", "typing"})


@dataclass(frozen=True, slots=True)
class Effects:
    """What a validator of a whole object does with its fields. A `varying` field gets a new id or the current time."""

    read: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    varying: frozenset[str] = frozenset()

    def __or__(self, other: Effects) -> Effects:
        return Effects(self.read | other.read, self.changed | other.changed, self.varying | other.varying)


def is_constant(factory: object, is_constant_class: Callable[[type], bool], seen: tuple[object, ...] = ()) -> bool:
    """Return whether every call of a default factory surely returns an equal value."""
    if isinstance(factory, partial):
        bound = cast("Any", factory)
        arguments = (*bound.args, *bound.keywords.values())
        return is_constant(bound.func, is_constant_class, seen) and all(
            _is_constant_value(each, is_constant_class, seen) for each in arguments
        )
    if isinstance(factory, type):
        kind = cast("type[object]", factory)
        return is_constant_class(kind) or kind in _PURE_CALLABLES or issubclass(kind, _DATA)
    if isinstance(factory, BuiltinMethodType) and factory.__name__ == "copy":
        return True
    if getattr(factory, "__module__", "") in _PURE_MODULES or factory in _PURE_CALLABLES or factory in seen:
        return True
    if not isinstance(factory, FunctionType):
        return False
    steps = list(_instructions(factory.__code__))
    if any(each.opname in ("STORE_GLOBAL", "STORE_DEREF", "IMPORT_NAME") for each in steps):
        return False
    if not any(each.opname.startswith("CALL") for each in steps):
        return not _reads_property(factory, steps)
    return (_CLOCKS | _MUTATORS).isdisjoint(_names(steps)) and all(
        _is_constant_value(each, is_constant_class, (*seen, factory)) for each in _loaded(factory, steps)
    )


def _is_constant_value(value: object, is_constant_class: Callable[[type], bool], seen: tuple[object, ...]) -> bool:
    return (
        isinstance(value, _DATA)
        or value is None
        or (isinstance(value, ModuleType) and value.__name__ in _PURE_MODULES)
        or is_constant(value, is_constant_class, seen)
    )


def _reads_property(function: FunctionType, steps: list[dis.Instruction]) -> bool:
    """Return whether code reads an attribute that is computed on access, as that of a request's context is."""
    owner: object = None
    for step in steps:
        if step.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            owner = _lookup(function, step.argval)
            continue
        is_fixed = owner is None or issubclass(type(owner), (*_DATA, type, ModuleType))
        if not _is_attribute(step):
            owner = None
        elif is_fixed or not isinstance(inspect.getattr_static(owner, step.argval, property()), property):
            owner = getattr(owner, step.argval, None)
        else:
            return True
    return False


def effects_of(hook: object, owner: type, fields: Collection[str], mutable: Collection[str]) -> Effects:
    """Analyse a method such as `__post_init__`, and the user's functions that it calls."""
    everything = frozenset(fields)
    functions = list(_reachable(hook, owner, set()))
    if not functions:
        return Effects(everything, everything)
    read, changed, varying, mutates = set[str](), set[str](), set[str](), False
    for function in functions:
        steps = list(_instructions(function.__code__))
        names = _names(steps)
        read |= everything if names & {"getattr", "asdict", "model_dump"} else names | _texts(steps)
        changed |= everything if names & {"__dict__", "vars"} else set()
        mutates = mutates or _mutates(steps)
        for stored, varies in _stores(function, owner, steps, everything):
            changed |= stored
            varying |= stored if varies else set()
    changed |= read.intersection(mutable) if mutates else set()
    return Effects(everything & (read | changed), everything & changed, everything & varying)


def only_checks(validator: object) -> bool:
    """Return whether a function surely returns its first argument as it is, or raises."""
    function = inspect.unwrap(getattr(validator, "__func__", cast("Any", validator)))
    if not isinstance(function, FunctionType):
        return False
    code = function.__code__
    value = next((name for name in code.co_varnames[: code.co_argcount] if name not in ("cls", "self")), None)
    steps = list(dis.get_instructions(code))
    is_self = value is None or code.co_varnames[0] == "self"
    value = "self" if is_self else value
    for before, step in pairwise(steps):
        if step.opname.startswith(("STORE_FAST", "STORE_DEREF")) and value in _arguments(step):
            return False
        loads_value = before.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and before.argval == value
        if step.opname.startswith("RETURN") and (step.is_jump_target or not loads_value or step.arg is not None):
            return False
    reached = _reachable(function, object, set())
    return is_self or not any(_mutates(list(_instructions(each.__code__)), value) for each in reached)


def varies(function: object, owner: type = object) -> bool:
    """Return whether a function seems to make a new id or read the clock."""
    return any(
        _loads_varying(each, step)
        for each in _reachable(function, owner, set())
        for step in _instructions(each.__code__)
    )


def _stores(
    function: FunctionType, owner: type, steps: list[dis.Instruction], fields: frozenset[str]
) -> Iterator[tuple[set[str], bool]]:
    """Yield the attributes that each statement sets, and whether their value varies."""
    statement: list[dis.Instruction] = []
    varying_locals: set[str] = set()
    for step in steps:
        statement.append(step)
        if not step.opname.startswith(("STORE_", "POP_TOP", "RAISE", "RETURN")):
            continue
        names = _names(statement)
        called = (each for name in names if (each := _function(function, owner, name)) not in (None, function))
        is_varying = (
            any(_loads_varying(function, each) or varying_locals & _arguments(each) for each in statement[:-1])
            or any(varies(each, owner) for each in called)
        )  # fmt: skip
        if step.opname == "STORE_ATTR":
            yield {step.argval}, is_varying
        elif names & _SETTERS:
            yield _texts(statement) or set(fields), is_varying
        elif is_varying:
            varying_locals |= _arguments(step)
        statement = []


def _mutates(steps: list[dis.Instruction], subject: str | None = None) -> bool:
    """Return whether code changes a collection, or an object other than `self`, in place.

    With a `subject`, changes that begin with a global name, such as a counter, do not count.
    """
    stores = [(before, step) for before, step in pairwise(steps) if step.opname.startswith("STORE_")]
    # `items += more` changes a field if `items` is that field, but not if it is a new value, such as a sum.
    fresh = {name for before, step in stores if _makes_value(before) for name in _arguments(step)}
    if any(_is_augmented(before) and _arguments(step) - fresh for before, step in stores):
        return True
    for before, step in pairwise(steps):
        if step.opname == "LOAD_GLOBAL" and step.argval in _MUTATING_FUNCTIONS:
            return True
        if step.opname == "STORE_ATTR" and "self" not in _arguments(before):
            return True
        in_place = step.opname in _MUTATING_OPCODES or (_is_attribute(step) and step.argval in _MUTATORS)
        if in_place and not (subject and before.opname == "LOAD_GLOBAL"):
            return True
    return False


def _is_augmented(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_OP" and step.argrepr.endswith("=")


def _makes_value(step: dis.Instruction) -> bool:
    return step.opname.startswith(("LOAD_CONST", "BUILD_", "LIST_", "CALL", "BINARY_OP")) and not _is_augmented(step)


def _loads_varying(function: FunctionType, step: dis.Instruction) -> bool:
    if not (_is_attribute(step) or step.opname in ("LOAD_GLOBAL", "LOAD_DEREF")):
        return False
    loaded = None if _is_attribute(step) else _lookup(function, step.argval)
    module = loaded.__name__ if isinstance(loaded, ModuleType) else getattr(loaded, "__module__", None)
    is_generator = callable(loaded) and not isinstance(loaded, type)
    is_source = is_generator or (isinstance(loaded, ModuleType) and module != "uuid")
    return step.argval in _VARYING_NAMES or (is_source and module in _VARYING_MODULES)


def _reachable(given: object, owner: type, seen: set[CodeType]) -> Iterator[FunctionType]:
    """Yield a function, and the functions and methods that it names, except the standard library's and Pydantic's."""
    function = getattr(given, "fget", None) or getattr(given, "__func__", given)
    if not isinstance(function, FunctionType) or function.__code__ in seen:
        return
    package = (function.__globals__.get("__name__") or "").partition(".")[0]
    if package in sys.stdlib_module_names or package == "pydantic":
        return
    seen.add(function.__code__)
    yield function
    for name in sorted(_names(list(_instructions(function.__code__)))):
        for each in (_lookup(function, name), *(vars(base).get(name) for base in owner.__mro__)):
            yield from _reachable(each, owner, seen)


def _function(function: FunctionType, owner: type, name: str) -> object:
    found = _lookup(function, name) or inspect.getattr_static(owner, name, None)
    return found if isinstance(getattr(found, "__func__", found), FunctionType) else None


def _lookup(function: FunctionType, name: str) -> object:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        return cells[name].cell_contents if name in cells else function.__globals__.get(name, vars(builtins).get(name))
    except ValueError:  # the cell is still empty
        return None


def _loaded(function: FunctionType, steps: list[dis.Instruction]) -> Iterator[object]:
    """Yield the values that a function takes from outside. A name that is not defined yet gives an unknown object."""
    for name in {each.argval for each in steps if each.opname == "LOAD_GLOBAL"} | set(function.__code__.co_freevars):
        found = _lookup(function, name)
        yield object() if found is None and name not in function.__globals__ else found
    yield from function.__defaults__ or ()


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _is_attribute(step: dis.Instruction) -> bool:
    return step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def _names(steps: list[dis.Instruction]) -> set[str]:
    return {each.argval for each in steps if each.opcode in dis.hasname or each.opname == "LOAD_DEREF"}


def _texts(steps: list[dis.Instruction]) -> set[str]:
    constants = (part for each in steps if each.opname == "LOAD_CONST" for part in _parts(each.argval))
    return {each for each in constants if isinstance(each, str) and each.isidentifier()}


def _arguments(step: dis.Instruction) -> set[str]:
    """Return the local variables that an instruction names. Python 3.13 combines two into one instruction."""
    return set(_parts(step.argval)) if "FAST" in step.opname or "DEREF" in step.opname else set()


def _parts(value: Any) -> tuple[Any, ...]:
    parts: tuple[Any, ...] = value if value.__class__ is tuple else (value,)
    return parts
