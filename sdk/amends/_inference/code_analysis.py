"""Reads the bytecode of default factories, validators and handlers, to learn what they do without running them.

The coordinator cannot run Python. It may store a factory's result only if every call returns the same value, and it may
read a field that came from JSON only if no validator would have changed it. A factory counts as constant only if all
its code is known to be. A validator is followed through the application's own functions, methods and modules, and
libraries are trusted not to change the object. `__post_init__` and the setter of a property field count as validators.
"""

from __future__ import annotations

import builtins
import dis
import hashlib
import inspect
import re
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from itertools import pairwise
from types import BuiltinMethodType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from google.protobuf.message import Message

from amends._inference.source_outline import outline_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

_CLOCKS = frozenset({"now", "utcnow", "today"})
_VARYING_MODULES = frozenset({"random", "secrets", "time", "ulid", "nanoid", "shortuuid", "uuid6", "uuid_utils"})
_VARYING_NAMES = _CLOCKS | {"urandom", "uuid1", "uuid4", "uuid6", "uuid7"}
_MUTATING_FUNCTIONS = frozenset({"heapify", "heappop", "heappush", "insort", "insort_left", "insort_right", "shuffle"})
_MUTATORS = _MUTATING_FUNCTIONS | frozenset({
    "add", "append", "clear", "difference_update", "discard", "extend", "insert", "intersection_update", "pop",
    "popitem", "remove", "reverse", "setdefault", "sort", "symmetric_difference_update", "update",
})  # fmt: skip
_MUTATING_OPCODES = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_IMPLICIT_METHODS = frozenset({"__init__", "__call__", "__enter__", "__aenter__"})
_SETTERS = frozenset({"setattr", "__setattr__"})
_DATA = (str, bytes, int, float, Decimal, UUID, date, time, timedelta, tuple, list, dict, set, frozenset, Enum, Message)
_PURE_CALLABLES = (range, sorted, len, min, max, sum, zip, map)
LIBRARY_FOLDERS = tuple({sysconfig.get_path(name) for name in ("purelib", "platlib")})
_ENVIRONMENT_NAMES = frozenset({"os", "environ", "getenv", "get", "int", "float", "Decimal"})
_PURE_MODULES = frozenset({"collections", "copy", "datetime", "decimal", "json", "typing"})


@dataclass(frozen=True, slots=True)
class Effects:
    """What a validator of a whole object does with its fields. A `varying` field gets a new id or the current time."""

    read: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    varying: frozenset[str] = frozenset()

    def __or__(self, other: Effects) -> Effects:
        return Effects(self.read | other.read, self.changed | other.changed, self.varying | other.varying)


class _Unknown:
    """Stands for an object that must not be touched."""


def is_constant(factory: object, is_constant_class: Callable[[type], bool], seen: tuple[object, ...] = ()) -> bool:
    """Return whether every call of a default factory surely returns an equal value."""
    if isinstance(factory, partial):
        bound = cast("Any", factory)
        arguments = (*bound.args, *bound.keywords.values())
        return is_constant(bound.func, is_constant_class, seen) and all(
            _is_constant_value(argument, is_constant_class, seen) for argument in arguments
        )
    if isinstance(factory, MethodType) or hasattr(factory, "cache_info"):  # a class method, or `functools.cache`
        inner = getattr(factory, "__func__", None) or getattr(factory, "__wrapped__", None)
        return isinstance(getattr(factory, "__self__", type), type) and is_constant(inner, is_constant_class, seen)
    if isinstance(factory, type):
        kind = cast("type[object]", factory)
        constructors = (varies(member, kind) for member in _members(kind, {"__new__", "__init__"}))
        return is_constant_class(kind) or kind in _PURE_CALLABLES or (issubclass(kind, _DATA) and not any(constructors))
    if isinstance(factory, BuiltinMethodType) and factory.__name__ == "copy":
        return True
    if getattr(factory, "__module__", "") in _PURE_MODULES or factory in _PURE_CALLABLES or factory in seen:
        return True
    return isinstance(factory, FunctionType) and _is_constant_function(factory, is_constant_class, seen)


def _is_constant_function(
    factory: FunctionType, is_constant_class: Callable[[type], bool], seen: tuple[object, ...]
) -> bool:
    steps = list(_instructions(factory.__code__))
    members = (member for loaded in _loaded(factory, steps) for member in _members(loaded, _names(steps)))
    has_state = any(step.opname in ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR", "IMPORT_NAME") for step in steps)
    if has_state or not all(is_constant(member, is_constant_class, (*seen, factory)) for member in members):
        return False
    if not any(step.opname.startswith("CALL") for step in steps):
        return not _reads_property(factory, steps)
    return (_CLOCKS | _MUTATORS).isdisjoint(_names(steps)) and all(
        _is_constant_value(value, is_constant_class, (*seen, factory)) for value in _loaded(factory, steps)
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


def reads_configuration(factory: object, returns_setting: Callable[[Callable[[], object]], bool]) -> bool:
    """Return whether a default factory only reads settings or the environment, which may not be loaded yet.

    A factory may convert a variable, as in `lambda: os.environ["REGION"].lower()`. It is then called twice, and counts
    if both results are equal and each number in them comes from a variable.
    """
    if not isinstance(factory, FunctionType):
        return False
    steps = list(_instructions(factory.__code__))
    names = _names(steps)
    if names & {"environ", "getenv"}:
        return names <= _ENVIRONMENT_NAMES or returns_setting(factory)
    if any(step.opname.startswith("CALL") for step in steps):
        return False
    are_settings = all(step.argval.isupper() for step in steps if _is_attribute(step))
    kinds = [type(value) for value in _loaded(factory, steps) if value is not None]
    has_holder = any(issubclass(kind, dict) or not issubclass(kind, (*_DATA, type)) for kind in kinds)
    return has_holder and (are_settings or not _reads_property(factory, steps))


def effects_of(hook: object, owner: type, fields: Mapping[str, Collection[type]]) -> Effects:
    """Analyse a method such as `__post_init__`, and the application's code that it calls.

    `fields` has the mutable classes in each field's annotation.
    """
    everything = frozenset(fields)
    functions = list(_reachable(hook, (owner, *(kind for kinds in fields.values() for kind in kinds)), set()))
    if not functions:
        return Effects(everything, everything)
    read = set[str]()
    changed = set[str]()
    varying = set[str]()
    mutates = False
    for function in functions:
        steps = list(_instructions(function.__code__))
        names = _names(steps)
        is_own = function is functions[0] or function in _members(owner, {function.__name__})
        read |= everything if names & {"getattr", "asdict", "model_dump", "__dict__", "vars"} else names | _texts(steps)
        changed |= everything if names & {"__dict__", "vars"} and _mutates(steps, is_own=True) else set()
        mutates = mutates or _mutates(steps, is_own=is_own)
        for stored, is_varying in _stores(function, owner, steps, everything):
            changed |= stored
            varying |= stored if is_varying else set()
    changed |= {name for name in read & everything if mutates and fields[name]}
    return Effects(everything & (read | changed), everything & changed, everything & varying)


def may_read(method: object, owner: type, fields: Collection[str], seen: tuple[object, ...] = ()) -> bool:
    """Return False only if a method surely reads none of these fields. `effects_of` finds only the reads that it sees.

    Any use of `self` other than `self.name` and `return self` counts, because even `f"{self}"` runs other code.
    """
    function = _unbound(method.func if isinstance(method, cached_property) else method)
    if function is None or not function.__code__.co_argcount or "__class__" in function.__code__.co_freevars:
        return True  # The last case is `super()`.
    if function in seen:
        return False
    own = function.__code__.co_varnames[0]
    for step, after in pairwise(_instructions(function.__code__)):
        if own not in _arguments(step):
            continue
        is_access = _is_attribute(after) or after.opname in ("STORE_ATTR", "RETURN_VALUE")
        if not is_access or own in _parts(step.argval)[:-1] or after.argval in (*fields, "__dict__"):
            return True
        member = inspect.getattr_static(owner, after.argval, None) if _is_attribute(after) else None
        kind = type(cast("object", member))
        is_code = hasattr(kind, "__get__") and kind not in (MemberDescriptorType, staticmethod)
        if is_code and may_read(member, owner, fields, (*seen, function)):
            return True
    return False


def digest_of(function: object, owner: type, packages: Collection[str] = ()) -> bytes:
    """Digest the code of a validator and the constants that it names, but not its messages.

    A reader with another digest runs its validators again, so the digest must not depend on the Python version.
    """
    parts: set[str] = set()
    for callee in _reachable(function, (owner,), set(), packages):
        steps = list(_instructions(callee.__code__))
        names = {step.argval for step in steps if step.opcode in dis.hasname} | set(callee.__code__.co_freevars)
        rebound = {step.argval for step in steps if step.opname == "STORE_GLOBAL"}
        constants: list[tuple[str, str]] = []
        for name in sorted(names - rebound):
            value = _lookup(callee, name) or inspect.getattr_static(owner, name, None)
            is_log = issubclass(value.__class__, (list, dict, set)) and not name.isupper()
            if not is_log and (text := _stable_text(value)):
                constants.append((name, text))
        parts.add(repr((outline_of(callee) or _bytecode_outline(steps), constants)))
    return hashlib.sha256(repr(sorted(parts)).encode()).digest()


def _bytecode_outline(steps: list[dis.Instruction]) -> str:
    """Describe a function that has no source. The result differs between Python versions."""
    constants = [step.argval for step in steps if step.opname in ("LOAD_CONST", "LOAD_SMALL_INT", "COMPARE_OP")]
    texts = [_stable_text(value) for value in constants if not (isinstance(value, str) and " " in value)]
    operators = [(step.opname, step.arg) for step in steps if step.opname in ("BINARY_OP", "CONTAINS_OP", "IS_OP")]
    branches = [step.opname.rpartition("_IF_")[2] for step in steps if "_IF_" in step.opname]
    return repr((sorted(_names(steps)), operators, branches, texts))


def only_checks(validator: object, kinds: Collection[type] = ()) -> bool:
    """Return whether a function surely returns its first argument as it is, or raises. `kinds` are that value's."""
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
    reached = _reachable(function, (object, *kinds), set())
    return is_self or not any(_mutates(list(_instructions(callee.__code__)), is_own=False) for callee in reached)


def varies(function: object, owner: type = object) -> bool:
    """Return whether a function seems to make a new id or read the clock."""
    return any(
        _loads_varying(callee, step)
        for callee in _reachable(function, (owner,), set())
        for step in _instructions(callee.__code__)
    )


def may_use(function: object, names: Mapping[str, Collection[str]]) -> bool:
    """Return whether a function, or the application's code that it refers to, uses one of each module's `names`."""
    targets = {id(vars(sys.modules[path]).get(name)) for path in names if path in sys.modules for name in names[path]}
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    seen = dict[int, object]()
    pending = [(function, set[str]())]
    while pending:
        value, used = pending.pop()
        if value is None:
            continue
        if id(value) in targets or id(type(value)) in targets:
            return True
        if type(value) is not FunctionType:
            pending += [(member, used) for member in _members(value, {*used, *_IMPLICIT_METHODS})]
        if id(value) in seen:
            continue
        seen[id(value)] = value
        pending += [(wrapped, used) for wrapped in _wrapped_by(value)]
        if type(value) is FunctionType and _is_in_application(value, package):
            used = _names(list(_instructions(value.__code__)))
            if any(_will_import(used, path) and not used.isdisjoint(names[path]) for path in names):
                return True
            pending += [(referred, used) for referred in _referred(value, used)]
    return False


def may_use_through(given: Any, names: Mapping[str, Collection[str]], used: set[str]) -> bool:
    """Like `may_use`, for the part of a function's code that has the names `used`."""
    function = _unbound(inspect.unwrap(given))
    return function is None or any(
        may_use(candidate, names)
        for value in _referred(function, used)
        for candidate in (value, *_members(value, used))
    )


def is_handwritten(method: FunctionType) -> bool:
    """Return False for the methods that `dataclass` adds."""
    return not method.__code__.co_qualname.startswith("__create_fn__.")


def reads_last_argument(given: object) -> bool:
    """Return whether a function may use its last positional argument."""
    function = _unbound(given)
    if function is None or not function.__code__.co_argcount:
        return True
    code = function.__code__
    steps = list(_instructions(code))
    name = code.co_varnames[code.co_argcount - 1]
    return any(name in _arguments(step) for step in steps) or not _names(steps).isdisjoint({"locals", "vars"})


def _is_in_application(function: FunctionType, package: str) -> bool:
    is_installed = _package(function) == "amends" or function.__code__.co_filename.startswith(LIBRARY_FOLDERS)
    return not _is_builtin(function) and (_package(function) == package or not is_installed)


def _will_import(names: set[str], path: str) -> bool:
    """Return whether code with these names imports a module that is not loaded yet."""
    return path not in sys.modules and (path in names or names.issuperset(path.split(".")))


def _wrapped_by(value: Any) -> list[object]:
    """Return what a decorator, a partial or a bound method calls."""
    kind = type(cast("object", value))
    if kind is partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind is MethodType:
        return [value.__func__]
    if kind is FunctionType:
        cells = (_lookup(value, name) for name in value.__code__.co_freevars)
        return [getattr(value, "__wrapped__", None), *cells]
    return [inspect.getattr_static(value, "__wrapped__", None)]


def _referred(function: FunctionType, names: set[str]) -> list[object]:
    """Return what the names may refer to: globals, imported modules, their attributes, and the function's class."""
    owner = function.__globals__.get(function.__qualname__.partition(".")[0])
    found = [*(_lookup(function, name) for name in names), *(sys.modules.get(name) for name in names)]
    found += [owner] if issubclass(type(owner), type) else []
    modules: set[int] = set()
    for value in found:  # It grows as submodules are found.
        if type(value) is ModuleType and id(value) not in modules:
            modules.add(id(value))
            found.extend(vars(value).get(name) for name in names)
    return found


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
        called = (
            callee
            for callee in _callees(function, names, (owner,))
            if callee is not function and not _is_library(callee, owner)
        )
        # A condition that reads the clock does not make the assignments under it vary.
        begin = max(
            (index for index, instruction in enumerate(statement) if instruction.opname.startswith("POP_JUMP")),
            default=0,
        )
        reads_varying = any(
            _loads_varying(function, instruction) or varying_locals & _arguments(instruction)
            for instruction in statement[begin:-1]
        )
        is_varying = reads_varying or any(varies(callee, owner) for callee in called)
        if step.opname == "STORE_ATTR":
            yield {step.argval}, is_varying
        elif names & _SETTERS:
            setter = next(index for index, instruction in enumerate(statement) if _names([instruction]) & _SETTERS)
            yield _texts(statement[setter : setter + 3]) or set(fields), is_varying
        elif is_varying:
            varying_locals |= _arguments(step)
        statement = []


def _mutates(steps: list[dis.Instruction], *, is_own: bool) -> bool:
    """Return whether code changes an object in place, other than a global or a collection that it has built itself.

    In a method of the class under analysis, setting an attribute of `self` does not count.
    """
    stores = [(before, step) for before, step in pairwise(steps) if step.opname.startswith("STORE_")]
    # `items += more` changes a field if `items` is that field, but not if it is a new value, such as a sum.
    fresh = {name for before, step in stores if _makes_value(before) for name in _arguments(step)}
    if any(_is_augmented(before) and _arguments(step) - fresh for before, step in stores):
        return True
    built = {
        _parts(step.argval)[0]
        for index, step in enumerate(steps)
        if step.opname.startswith("STORE_FAST") and _builds_collection(steps[:index])
    }
    for index, step in enumerate(steps):
        if (step.opname == "LOAD_GLOBAL" or _is_attribute(step)) and step.argval in _MUTATING_FUNCTIONS:
            return True
        if step.opname == "STORE_ATTR" and not (is_own and "self" in _arguments(steps[index - 1])):
            return True
        if step.opname in _MUTATING_OPCODES or (_is_attribute(step) and step.argval in _MUTATORS):
            end = index - 1 if step.opname in _MUTATING_OPCODES else index  # A simple key takes one instruction.
            if end < index and not steps[end].opname.startswith(("LOAD_CONST", "LOAD_FAST", "LOAD_SMALL_INT")):
                return True
            root = next(step for step in reversed(steps[:end]) if not _is_attribute(step))
            if root.opname != "LOAD_GLOBAL" and not built & _arguments(root):
                return True
    return False


def _builds_collection(steps: list[dis.Instruction]) -> bool:
    """Return whether the last instructions are a display, such as `[]`, or a call such as `set()`."""
    last = next((step for step in reversed(steps) if step.opname not in ("CALL", "PRECALL")), steps[-1])
    return steps[-1].opname.startswith("BUILD_") or (
        last.opname == "LOAD_GLOBAL" and last.argval in ("set", "list", "dict")
    )


def _is_augmented(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_OP" and step.argrepr.endswith("=")


def _makes_value(step: dis.Instruction) -> bool:
    if step.opname == "BINARY_OP" and step.argrepr == "[]":  # Since Python 3.14, a subscript is a binary operator.
        return False
    makers = ("LOAD_CONST", "LOAD_SMALL_INT", "BUILD_", "LIST_", "CALL", "BINARY_OP")
    return step.opname.startswith(makers) and not _is_augmented(step)


def _loads_varying(function: FunctionType, step: dis.Instruction) -> bool:
    if not (_is_attribute(step) or step.opname in ("LOAD_GLOBAL", "LOAD_DEREF")):
        return False
    loaded = None if _is_attribute(step) else _lookup(function, step.argval)
    module = loaded.__name__ if isinstance(loaded, ModuleType) else getattr(loaded, "__module__", None)
    is_source = isinstance(loaded, ModuleType) or (callable(loaded) and not isinstance(loaded, type))
    return step.argval in _VARYING_NAMES or isinstance(loaded, Iterator) or (is_source and module in _VARYING_MODULES)


def _reachable(
    given: object, owners: tuple[type, ...], seen: set[CodeType], packages: Collection[str] = ()
) -> Iterator[FunctionType]:
    """Yield a function, and the application's functions and methods that it names, or those in `packages`."""
    function = _unbound(given)
    if function is None or function.__code__ in seen or _is_builtin(function):
        return
    seen.add(function.__code__)
    yield function
    for callee in _callees(function, _names(list(_instructions(function.__code__))), owners):
        if _package(callee) in (_package(function), *packages) or not (packages or _is_library(callee, owners[0])):
            yield from _reachable(callee, owners, seen, packages)


def _is_library(function: FunctionType, owner: type) -> bool:
    """An installed application is no library to its own classes."""
    is_installed = function.__code__.co_filename.startswith(LIBRARY_FOLDERS)
    return is_installed and _package(function) != owner.__module__.partition(".")[0]


def _is_builtin(function: FunctionType) -> bool:
    return _package(function) in sys.stdlib_module_names or _package(function) == "pydantic"


def _package(function: FunctionType) -> str:
    return str(function.__globals__.get("__name__")).partition(".")[0]


def _callees(function: FunctionType, names: set[str], owners: tuple[type, ...]) -> Iterator[FunctionType]:
    """Yield what the names may refer to: a global, or a member of a global or of one of the `owners`."""
    loaded = [_lookup(function, name) for name in sorted(names)]
    loaded += [vars(module).get(name) for module in loaded if isinstance(module, ModuleType) for name in sorted(names)]
    yield from filter(None, map(_unbound, loaded))
    for holder in (*owners, *loaded):
        yield from _members(holder, names)


def _members(holder: object, names: set[str]) -> Iterator[FunctionType]:
    """Yield the methods and properties with these names that a class, or an object's class, has."""
    kind = cast("type[object]", holder) if isinstance(holder, type) else type(holder)
    found = (_unbound(vars(base).get(name)) for base in kind.__mro__ for name in sorted(names))
    return (value for value in found if value is not None and not _is_builtin(value))


def _unbound(given: Any) -> FunctionType | None:
    if issubclass(type(given), (property, classmethod, staticmethod, MethodType)):
        given = getattr(given, "fget", None) or getattr(given, "__func__", None)
    return given if type(given) is FunctionType else None


def _stable_text(value: Any, depth: int = 0) -> str:
    kind = type(cast("object", value))
    if issubclass(kind, (tuple, list, set, frozenset, dict)) and depth < 5:
        return repr(sorted(_stable_text(element, depth + 1) for element in (value.items() if kind is dict else value)))
    return repr(value) if issubclass(kind, (str, bytes, int, float, Decimal, date, timedelta, re.Pattern)) else ""


def _lookup(function: FunctionType, name: str) -> object:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        found = cells[name].cell_contents if name in cells else function.__globals__.get(name, vars(builtins).get(name))
    except ValueError:  # the cell is still empty
        return None
    kind = type(cast("object", found))  # Even `isinstance` would evaluate a lazy object, such as Django's settings.
    is_lazy = not issubclass(kind, (type, ModuleType)) and any("__getattr__" in vars(base) for base in kind.__mro__)
    return _Unknown() if is_lazy else found


def _loaded(function: FunctionType, steps: list[dis.Instruction]) -> Iterator[object]:
    """Yield the values that a function takes from outside. A name that is not defined yet gives an unknown object."""
    for name in {step.argval for step in steps if step.opname == "LOAD_GLOBAL"} | set(function.__code__.co_freevars):
        found = _lookup(function, name)
        yield object() if found is None and name not in function.__globals__ else found
    yield from function.__defaults__ or ()


@lru_cache(maxsize=256)
def _instructions(code: CodeType) -> tuple[dis.Instruction, ...]:
    nested = (step for constant in code.co_consts if isinstance(constant, CodeType) for step in _instructions(constant))
    return (*dis.get_instructions(code), *nested)


def _is_attribute(step: dis.Instruction) -> bool:
    return step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def _names(steps: list[dis.Instruction]) -> set[str]:
    return {step.argval for step in steps if step.opcode in dis.hasname or step.opname == "LOAD_DEREF"}


def _texts(steps: list[dis.Instruction]) -> set[str]:
    constants = (part for step in steps if step.opname == "LOAD_CONST" for part in _parts(step.argval))
    return {constant for constant in constants if isinstance(constant, str) and constant.isidentifier()}


def _arguments(step: dis.Instruction) -> set[str]:
    """Return the local variables that an instruction names. Python 3.13 combines two into one instruction."""
    return set(_parts(step.argval)) if "FAST" in step.opname or "DEREF" in step.opname else set()


def _parts(value: Any) -> tuple[Any, ...]:
    parts: tuple[Any, ...] = value if value.__class__ is tuple else (value,)
    return parts
