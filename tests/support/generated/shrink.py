"""Reduces a failing scenario, and converts scenarios to text and back."""

import base64
import json
import time
import zlib
from dataclasses import MISSING, fields, is_dataclass, replace

from tests.support.generated import scenario as model
from tests.support.generated.functions import syntax

LIMIT_S = 60
BASE = model.Step("a")
"""The first step of every saga that has `rework`."""


def shrink(scenario, fails):
    """Simplify a scenario while `fails` stays true, until no single change keeps it so or `LIMIT_S` has passed."""
    position = 0
    trials = 0
    last_change = 0
    end_s = time.monotonic() + LIMIT_S
    while time.monotonic() < end_s:
        candidates = [each for each in _simpler(scenario) if _is_valid(each)]
        if trials - last_change >= len(candidates):
            break

        position %= len(candidates)
        trials += 1
        if fails(candidates[position]):
            scenario = candidates[position]
            last_change = trials
        else:
            position += 1
    return scenario


def has_functions(scenario):
    return any(isinstance(saga, syntax.Case) for saga in scenario.sagas)


def _is_valid(scenario):
    """A step whose participant lacks its service, or a refused definition, would fail for a reason of its own."""
    if has_functions(scenario) or scenario.trip_count:
        return True
    if scenario.has_rework and not all(saga.rework and saga.steps[:1] == (BASE,) for saga in scenario.sagas):
        return False
    steps = [step for saga in scenario.sagas for step in saga.all_steps()]
    sagas = [*scenario.sagas, *(child for step in steps for child in (step.child, step.undo_child) if child)]
    is_served = all(step.guard in model.PARTICIPANTS[step.participant] for step in steps)
    can_deadlock = any(saga.declares_locks and saga.awaits_saga_with_locks for saga in sagas)
    return is_served and not can_deadlock and scenario.sagas and all(saga.steps for saga in sagas)


def _simpler(value):
    """Yield the values that lack one item or have one field reset, the largest changes first."""
    if isinstance(value, tuple):
        yield from (value[:index] + value[index + 1 :] for index in range(len(value)))
        for index, item in enumerate(value):
            yield from ((*value[:index], each, *value[index + 1 :]) for each in _simpler(item))
    elif is_dataclass(value):
        if getattr(value, "copies", 1) > 2:  # first, because it makes every later trial quicker
            yield replace(value, copies=value.copies * 3 // 4)
        for name, current, default in _changed(value):
            if default is not MISSING and name not in ("sagas", "steps"):
                yield replace(value, **{name: default})
            yield from (replace(value, **{name: each}) for each in _simpler(current))


def _changed(value):
    found = ((each.name, getattr(value, each.name), each.default) for each in fields(value))
    return [(name, current, default) for name, current, default in found if current != default]


def describe(value, indent=""):
    """Format a scenario as Python, without its defaults, with one line per saga, step, run and incident."""
    if isinstance(value, tuple) and value and is_dataclass(value[0]):
        if isinstance(value[0], model.CallFault):
            return f"({''.join(f'{describe(each)}, ' for each in value).rstrip()})"
        inner = indent + "    "
        return "(\n" + "".join(f"{inner}{describe(each, inner)},\n" for each in value) + f"{indent})"
    if is_dataclass(value):
        arguments = ", ".join(f"{name}={describe(current, indent)}" for name, current, _ in _changed(value))
        return f"{type(value).__name__}({arguments})"
    return repr(value)


def encode(scenario):
    """Return one shell-safe word. It holds the scenario itself, so it outlives changes to the generator."""

    def plain(value):
        return {"": type(value).__name__, **{name: current for name, current, _ in _changed(value)}}

    text = json.dumps(scenario, default=plain, separators=(",", ":"))
    return base64.urlsafe_b64encode(zlib.compress(text.encode(), 9)).decode()


def decode(word):
    def typed(found):
        class_name = found.pop("")
        kind = getattr(model if hasattr(model, class_name) else syntax, class_name)
        return kind(**{name: tuple(value) if isinstance(value, list) else value for name, value in found.items()})

    return json.loads(zlib.decompress(base64.urlsafe_b64decode(word)), object_hook=typed)
