"""Reads the bytecode of default factories, validators and handlers, to learn what they do without running them.

The coordinator cannot run Python. It may store a factory's result only if every call returns the same value, and it may
read a field that came from JSON only if no validator would have changed it. A factory counts as constant only if all
its code is known to be. A validator is followed through the application's own functions, methods and modules, and
libraries are trusted not to change the object. `__post_init__` and the setter of a property field count as validators.

The SDK does this even with `built_by`, because a definition's bindings can build the class too. Without it, a
service builds the JSON if the saga uses an omitted id, or if a binding or condition reads another omitted default that
is not constant. It also does if the definition reads a single field that still needs a validator, except in these
cases:

* The field is bound to one of the same Pydantic type, such as `EmailStr`.
* A Pydantic model's validator only checks the value, and this step or an earlier one always gets the whole value.
* A dataclass's validator only checks the value.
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
# Python 3.15 loads None, True, False, -1 and "" as common constants. Counting those of 3.14 would change its digests.
_COMMON_OPCODES = ("LOAD_COMMON_CONSTANT",) if sys.version_info >= (3, 15) else ()
_CONSTANT_OPCODES = ("LOAD_CONST", "LOAD_SMALL_INT", *_COMMON_OPCODES)
_MUTATING_OPCODES = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_STATEFUL_OPCODES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR", "IMPORT_NAME")
_IMPLICIT_METHODS = frozenset({"__init__", "__call__", "__enter__", "__aenter__"})
_SETTERS = frozenset({"setattr", "__setattr__"})
_DATA = (str, bytes, int, float, Decimal, UUID, date, time, timedelta, tuple, list, dict, set, frozenset, Enum, Message)
_PURE_CALLABLES = (range, sorted, len, min, max, sum, zip, map)
LIBRARY_FOLDERS = tuple({sysconfig.get_path(name) for name in ("purelib", "platlib")})
_ENVIRONMENT_NAMES = frozenset({"os", "environ", "getenv", "get", "int", "float", "Decimal"})
_PURE_MODULES = frozenset({"collections", "copy", "datetime", "decimal", "json", "typing"})


@dataclass(frozen=True, slots=True)
class FieldUses:
    """What a validator of a whole object does with its fields. A `varying` field gets a new id or the current time."""

    read: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    varying: frozenset[str] = frozenset()

    def __or__(self, other: FieldUses) -> FieldUses:
        return FieldUses(self.read | other.read, self.changed | other.changed, self.varying | other.varying)


class _Unknown:
    """Stands for an object that must not be touched."""


def is_constant(factory: object, is_constant_class: Callable[[type], bool], seen: tuple[object, ...] = ()) -> bool:
    """Return whether every call of a default factory surely returns an equal value."""
    if isinstance(factory, partial):
        bound = cast("Any", factory)
        if not is_constant(bound.func, is_constant_class, seen):
            return False
        arguments = (*bound.args, *bound.keywords.values())
        return all(_is_constant_value(argument, is_constant_class, seen) for argument in arguments)
    if isinstance(factory, MethodType) or hasattr(factory, "cache_info"):  # a class method, or `functools.cache`
        inner = getattr(factory, "__func__", None) or getattr(factory, "__wrapped__", None)
        has_no_instance = isinstance(getattr(factory, "__self__", type), type)
        return has_no_instance and is_constant(inner, is_constant_class, seen)
    if isinstance(factory, type):
        kind = cast("type[object]", factory)
        varying = (varies(constructor, kind) for constructor in _members(kind, {"__new__", "__init__"}))
        return is_constant_class(kind) or kind in _PURE_CALLABLES or (issubclass(kind, _DATA) and not any(varying))
    if isinstance(factory, BuiltinMethodType) and factory.__name__ == "copy":
        return True
    if getattr(factory, "__module__", "") in _PURE_MODULES or factory in _PURE_CALLABLES or factory in seen:
        return True
    return isinstance(factory, FunctionType) and _is_constant_function(factory, is_constant_class, seen)


def _is_constant_function(
    factory: FunctionType, is_constant_class: Callable[[type], bool], seen: tuple[object, ...]
) -> bool:
    instructions = list(_instructions(factory.__code__))
    if any(instruction.opname in _STATEFUL_OPCODES for instruction in instructions):
        return False
    names = _names(instructions)
    seen = (*seen, factory)
    members = (member for loaded in _loaded(factory, instructions) for member in _members(loaded, names))
    if not all(is_constant(member, is_constant_class, seen) for member in members):
        return False
    if not _has_call(instructions):
        return not _reads_property(factory, instructions)
    if names & (_CLOCKS | _MUTATORS):
        return False
    return all(_is_constant_value(value, is_constant_class, seen) for value in _loaded(factory, instructions))


def _is_constant_value(value: object, is_constant_class: Callable[[type], bool], seen: tuple[object, ...]) -> bool:
    return (
        isinstance(value, _DATA)
        or value is None
        or (isinstance(value, ModuleType) and value.__name__ in _PURE_MODULES)
        or is_constant(value, is_constant_class, seen)
    )


def _reads_property(function: FunctionType, instructions: list[dis.Instruction]) -> bool:
    """Return whether code reads an attribute that is computed on access, as that of a request's context is."""
    owner: object = None
    for instruction in instructions:
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            owner = _lookup(function, instruction.argval)
            continue
        is_fixed = owner is None or issubclass(type(owner), (*_DATA, type, ModuleType))
        if not _is_attribute(instruction):
            owner = None
        elif is_fixed or not isinstance(inspect.getattr_static(owner, instruction.argval, property()), property):
            owner = getattr(owner, instruction.argval, None)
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
    instructions = list(_instructions(factory.__code__))
    names = _names(instructions)
    if names & {"environ", "getenv"}:
        return names <= _ENVIRONMENT_NAMES or returns_setting(factory)
    if _has_call(instructions):
        return False
    are_settings = all(instruction.argval.isupper() for instruction in instructions if _is_attribute(instruction))
    kinds = [type(value) for value in _loaded(factory, instructions) if value is not None]
    has_holder = any(issubclass(kind, dict) or not issubclass(kind, (*_DATA, type)) for kind in kinds)
    return has_holder and (are_settings or not _reads_property(factory, instructions))


def field_uses_of(hook: object, owner: type, fields: Mapping[str, Collection[type]]) -> FieldUses:
    """Analyse a method such as `__post_init__`, and the application's code that it calls.

    `fields` has the mutable classes in each field's annotation.
    """
    everything = frozenset(fields)
    field_classes = (kind for kinds in fields.values() for kind in kinds)
    functions = list(_reachable(hook, (owner, *field_classes), set()))
    if not functions:
        return FieldUses(everything, everything)
    read = set[str]()
    changed = set[str]()
    varying = set[str]()
    mutates = False
    for function in functions:
        instructions = list(_instructions(function.__code__))
        names = _names(instructions)
        is_method = function is functions[0] or function in _members(owner, {function.__name__})
        if names & {"getattr", "asdict", "model_dump", "__dict__", "vars"}:
            read |= everything
        else:
            read |= names | _texts(instructions)
        if names & {"__dict__", "vars"} and _mutates(instructions, is_method=True):
            changed |= everything
        mutates = mutates or _mutates(instructions, is_method=is_method)
        for stored, is_varying in _stores(function, owner, instructions, everything):
            changed |= stored
            if is_varying:
                varying |= stored
    if mutates:  # Any mutable field that was read may be the object that changed.
        changed |= {name for name in read & everything if fields[name]}
    return FieldUses(everything & (read | changed), everything & changed, everything & varying)


def may_read(method: object, owner: type, fields: Collection[str], seen: tuple[object, ...] = ()) -> bool:
    """Return False only if a method surely reads none of these fields. `field_uses_of` finds only visible reads.

    Any use of `self` other than `self.name` and `return self` counts, because even `f"{self}"` runs other code.
    """
    function = _unbound(method.func if isinstance(method, cached_property) else method)
    if function is None or not function.__code__.co_argcount or "__class__" in function.__code__.co_freevars:
        return True  # The last case is `super()`.
    if function in seen:
        return False
    self_name = function.__code__.co_varnames[0]
    for instruction, after in pairwise(_instructions(function.__code__)):
        if self_name not in _arguments(instruction):
            continue
        is_access = _is_attribute(after) or after.opname in ("STORE_ATTR", "RETURN_VALUE")
        is_other_use = not is_access or self_name in _parts(instruction.argval)[:-1]
        if is_other_use or after.argval in (*fields, "__dict__"):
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
        instructions = list(_instructions(callee.__code__))
        names = {instruction.argval for instruction in instructions if instruction.opcode in dis.hasname}
        names |= set(callee.__code__.co_freevars)
        rebound = {instruction.argval for instruction in instructions if instruction.opname == "STORE_GLOBAL"}
        constants: list[tuple[str, str]] = []
        for name in sorted(names - rebound):
            value = _lookup(callee, name) or inspect.getattr_static(owner, name, None)
            is_log = issubclass(value.__class__, (list, dict, set)) and not name.isupper()
            if not is_log and (text := _stable_text(value)):
                constants.append((name, text))
        outline = outline_of(callee) or _bytecode_outline(instructions)
        parts.add(repr((outline, constants)))
    return hashlib.sha256(repr(sorted(parts)).encode()).digest()


def _bytecode_outline(instructions: list[dis.Instruction]) -> str:
    """Describe a function that has no source. The result differs between Python versions."""
    constants: list[object] = []
    operators: list[tuple[str, int | None]] = []
    branches: list[str] = []
    for instruction in instructions:
        opname = instruction.opname
        if opname in (*_CONSTANT_OPCODES, "COMPARE_OP"):
            constants.append(instruction.argval)
        elif opname in ("BINARY_OP", "CONTAINS_OP", "IS_OP"):
            operators.append((opname, instruction.arg))
        elif "_IF_" in opname:
            branches.append(opname.rpartition("_IF_")[2])
    # A string with a space is a message.
    texts = [_stable_text(value) for value in constants if not (isinstance(value, str) and " " in value)]
    return repr((sorted(_names(instructions)), operators, branches, texts))


def only_checks(validator: object, kinds: Collection[type] = ()) -> bool:
    """Return whether a function surely returns its first argument as it is, or raises. `kinds` are that value's."""
    function = inspect.unwrap(getattr(validator, "__func__", cast("Any", validator)))
    if not isinstance(function, FunctionType):
        return False
    code = function.__code__
    parameters = code.co_varnames[: code.co_argcount]
    checked = next((name for name in parameters if name not in ("cls", "self")), None)
    is_self = checked is None or parameters[0] == "self"
    if is_self:
        checked = "self"
    for before, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname.startswith(("STORE_FAST", "STORE_DEREF")) and checked in _arguments(instruction):
            return False
        if instruction.opname.startswith("RETURN"):
            follows_load = before.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and before.argval == checked
            returns_constant = instruction.arg is not None
            if instruction.is_jump_target or not follows_load or returns_constant:
                return False
    if is_self:
        return True
    reached = _reachable(function, (object, *kinds), set())
    return not any(_mutates(list(_instructions(callee.__code__)), is_method=False) for callee in reached)


def varies(function: object, owner: type = object) -> bool:
    """Return whether a function seems to make a new id or read the clock."""
    return any(
        _loads_varying(callee, instruction)
        for callee in _reachable(function, (owner,), set())
        for instruction in _instructions(callee.__code__)
    )


def may_use(function: object, names: Mapping[str, Collection[str]]) -> bool:
    """Return whether a function, or the application's code that it refers to, uses one of each module's `names`."""
    modules = {path: sys.modules[path] for path in names if path in sys.modules}
    targets = {id(vars(module).get(name)) for path, module in modules.items() for name in names[path]}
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
    if function is None:
        return True
    for value in _referred(function, used):
        candidates = (value, *_members(value, used))
        if any(may_use(candidate, names) for candidate in candidates):
            return True
    return False


def is_handwritten(method: FunctionType) -> bool:
    """Return False for the methods that `dataclass` adds."""
    return not method.__code__.co_qualname.startswith("__create_fn__.")


def reads_last_argument(given: object) -> bool:
    """Return whether a function may use its last positional argument."""
    function = _unbound(given)
    if function is None or not function.__code__.co_argcount:
        return True
    code = function.__code__
    instructions = list(_instructions(code))
    name = code.co_varnames[code.co_argcount - 1]
    is_named = any(name in _arguments(instruction) for instruction in instructions)
    return is_named or not _names(instructions).isdisjoint({"locals", "vars"})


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
    values = [_lookup(function, name) for name in names]
    values += [sys.modules.get(name) for name in names]
    if issubclass(type(owner), type):
        values.append(owner)
    modules: set[int] = set()
    for value in values:  # It grows as submodules are found.
        if type(value) is ModuleType and id(value) not in modules:
            modules.add(id(value))
            values.extend(vars(value).get(name) for name in names)
    return values


def _stores(
    function: FunctionType, owner: type, instructions: list[dis.Instruction], fields: frozenset[str]
) -> Iterator[tuple[set[str], bool]]:
    """Yield the attributes that each statement sets, and whether their value varies."""
    statement: list[dis.Instruction] = []
    varying_locals: set[str] = set()
    for instruction in instructions:
        statement.append(instruction)
        if not instruction.opname.startswith(("STORE_", "POP_TOP", "RAISE", "RETURN")):
            continue
        names = _names(statement)
        called = (
            callee
            for callee in _callees(function, names, (owner,))
            if callee is not function and not _is_library(callee, owner)
        )
        reads_varying = _reads_varying(function, statement, varying_locals)
        is_varying = reads_varying or any(varies(callee, owner) for callee in called)
        if instruction.opname == "STORE_ATTR":
            yield {instruction.argval}, is_varying
        elif names & _SETTERS:
            setter = next(index for index, part in enumerate(statement) if _names([part]) & _SETTERS)
            named_fields = _texts(statement[setter : setter + 3])  # the setter, its object and the attribute's name
            yield named_fields or set(fields), is_varying
        elif is_varying:
            varying_locals |= _arguments(instruction)
        statement = []


def _reads_varying(function: FunctionType, statement: list[dis.Instruction], varying_locals: set[str]) -> bool:
    """Return whether a statement itself reads a clock, a source of ids, or a local variable that varies."""
    # A condition that reads the clock does not make the assignments under it vary.
    jumps = [index for index, instruction in enumerate(statement) if instruction.opname.startswith("POP_JUMP")]
    begin = max(jumps, default=0)
    return any(
        _loads_varying(function, instruction) or varying_locals & _arguments(instruction)
        for instruction in statement[begin:-1]
    )


def _mutates(instructions: list[dis.Instruction], *, is_method: bool) -> bool:
    """Return whether code changes an object in place, other than a global or a collection that it has built itself.

    In a method of the class under analysis, setting an attribute of `self` does not count.
    """
    stores = [(before, store) for before, store in pairwise(instructions) if store.opname.startswith("STORE_")]
    # `items += more` changes a field if `items` is that field, but not if it is a new value, such as a sum.
    fresh = {name for before, store in stores if _makes_value(before) for name in _arguments(store)}
    if any(_is_augmented(before) and _arguments(store) - fresh for before, store in stores):
        return True
    built = {
        _parts(instruction.argval)[0]
        for index, instruction in enumerate(instructions)
        if instruction.opname.startswith("STORE_FAST") and _builds_collection(instructions[:index])
    }
    for index, instruction in enumerate(instructions):
        loads_name = instruction.opname == "LOAD_GLOBAL" or _is_attribute(instruction)
        if loads_name and instruction.argval in _MUTATING_FUNCTIONS:
            return True
        if instruction.opname == "STORE_ATTR" and not (is_method and "self" in _arguments(instructions[index - 1])):
            return True
        if instruction.opname in _MUTATING_OPCODES:
            end = index - 1  # A simple key takes one instruction.
            if not instructions[end].opname.startswith(("LOAD_FAST", *_CONSTANT_OPCODES)):
                return True
        elif _is_attribute(instruction) and instruction.argval in _MUTATORS:
            end = index
        else:
            continue
        # The instructions before `end` load the object that changes. Of `a.b.c`, the root loads `a`.
        root = next(earlier for earlier in reversed(instructions[:end]) if not _is_attribute(earlier))
        if root.opname != "LOAD_GLOBAL" and not built & _arguments(root):
            return True
    return False


def _builds_collection(instructions: list[dis.Instruction]) -> bool:
    """Return whether the last instructions are a display, such as `[]`, or a call such as `set()`."""
    if instructions[-1].opname.startswith("BUILD_"):
        return True
    for instruction in reversed(instructions):
        if instruction.opname not in ("CALL", "PRECALL"):
            return instruction.opname == "LOAD_GLOBAL" and instruction.argval in ("set", "list", "dict")
    return False


def _has_call(instructions: list[dis.Instruction]) -> bool:
    return any(instruction.opname.startswith("CALL") for instruction in instructions)


def _is_augmented(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_OP" and instruction.argrepr.endswith("=")


def _makes_value(instruction: dis.Instruction) -> bool:
    # Since Python 3.14, a subscript is a binary operator.
    if instruction.opname == "BINARY_OP" and instruction.argrepr == "[]":
        return False
    makers = (*_CONSTANT_OPCODES, "BUILD_", "LIST_", "CALL", "BINARY_OP")
    return instruction.opname.startswith(makers) and not _is_augmented(instruction)


def _loads_varying(function: FunctionType, instruction: dis.Instruction) -> bool:
    if not (_is_attribute(instruction) or instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF")):
        return False
    loaded = None if _is_attribute(instruction) else _lookup(function, instruction.argval)
    module = loaded.__name__ if isinstance(loaded, ModuleType) else getattr(loaded, "__module__", None)
    is_source = isinstance(loaded, ModuleType) or (callable(loaded) and not isinstance(loaded, type))
    if instruction.argval in _VARYING_NAMES or isinstance(loaded, Iterator):
        return True
    return is_source and module in _VARYING_MODULES


def _reachable(
    given: object, owners: tuple[type, ...], seen: set[CodeType], packages: Collection[str] = ()
) -> Iterator[FunctionType]:
    """Yield a function, and the application's functions and methods that it names, or those in `packages`."""
    function = _unbound(given)
    if function is None or function.__code__ in seen or _is_builtin(function):
        return
    seen.add(function.__code__)
    yield function
    names = _names(list(_instructions(function.__code__)))
    for callee in _callees(function, names, owners):
        is_in_packages = _package(callee) in (_package(function), *packages)
        if is_in_packages or (not packages and not _is_library(callee, owners[0])):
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
    modules = [value for value in loaded if isinstance(value, ModuleType)]
    loaded += [vars(module).get(name) for module in modules for name in sorted(names)]
    for value in loaded:
        if callee := _unbound(value):
            yield callee
    for holder in (*owners, *loaded):
        yield from _members(holder, names)


def _members(holder: object, names: set[str]) -> Iterator[FunctionType]:
    """Yield the methods and properties with these names that a class, or an object's class, has."""
    kind = cast("type[object]", holder) if isinstance(holder, type) else type(holder)
    members = (_unbound(vars(base).get(name)) for base in kind.__mro__ for name in sorted(names))
    return (member for member in members if member is not None and not _is_builtin(member))


def _unbound(given: Any) -> FunctionType | None:
    if issubclass(type(given), (property, classmethod, staticmethod, MethodType)):
        given = getattr(given, "fget", None) or getattr(given, "__func__", None)
    return given if type(given) is FunctionType else None


def _stable_text(value: Any, depth: int = 0) -> str:
    kind = type(cast("object", value))
    if issubclass(kind, (tuple, list, set, frozenset, dict)) and depth < 5:
        elements = value.items() if kind is dict else value
        return repr(sorted(_stable_text(element, depth + 1) for element in elements))
    if issubclass(kind, (str, bytes, int, float, Decimal, date, timedelta, re.Pattern)):
        return repr(value)
    return ""


def _lookup(function: FunctionType, name: str) -> object:
    """Return the value of a free variable, a global or a builtin, or None. A lazy object gives an `_Unknown`."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        value = cells[name].cell_contents if name in cells else function.__globals__.get(name, vars(builtins).get(name))
    except ValueError:  # the cell is still empty
        return None
    kind = type(cast("object", value))  # Even `isinstance` would evaluate a lazy object, such as Django's settings.
    is_lazy = not issubclass(kind, (type, ModuleType)) and any("__getattr__" in vars(base) for base in kind.__mro__)
    return _Unknown() if is_lazy else value


def _loaded(function: FunctionType, instructions: list[dis.Instruction]) -> Iterator[object]:
    """Yield the values that a function takes from outside. A name that is not defined yet gives an unknown object."""
    global_names = {instruction.argval for instruction in instructions if instruction.opname == "LOAD_GLOBAL"}
    for name in global_names | set(function.__code__.co_freevars):
        value = _lookup(function, name)
        yield object() if value is None and name not in function.__globals__ else value
    yield from function.__defaults__ or ()


@lru_cache(maxsize=256)
def _instructions(code: CodeType) -> tuple[dis.Instruction, ...]:
    """Return the instructions of some code, and then those of its nested functions and comprehensions."""
    instructions = list(dis.get_instructions(code))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            instructions.extend(_instructions(constant))
    return tuple(instructions)


def _is_attribute(instruction: dis.Instruction) -> bool:
    return instruction.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def _names(instructions: list[dis.Instruction]) -> set[str]:
    """Return the globals, attributes and free variables that instructions name."""
    return {
        instruction.argval
        for instruction in instructions
        if instruction.opcode in dis.hasname or instruction.opname == "LOAD_DEREF"
    }


def _texts(instructions: list[dis.Instruction]) -> set[str]:
    """Return the string constants that could name an attribute."""
    loaded = (instruction.argval for instruction in instructions if instruction.opname == "LOAD_CONST")
    constants = (part for value in loaded for part in _parts(value))
    return {constant for constant in constants if isinstance(constant, str) and constant.isidentifier()}


def _arguments(instruction: dis.Instruction) -> set[str]:
    """Return the local variables that an instruction names. Python 3.13 combines two into one instruction."""
    if "FAST" in instruction.opname or "DEREF" in instruction.opname:
        return set(_parts(instruction.argval))
    return set()


def _parts(value: Any) -> tuple[Any, ...]:
    parts: tuple[Any, ...] = value if value.__class__ is tuple else (value,)
    return parts
