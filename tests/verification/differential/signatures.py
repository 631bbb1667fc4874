"""Draws a saga function and its steps with ordinary signatures, and the calls that start it.

The source has no decorators, so it also runs as plain Python. Each function reports its arguments to `probe`, which the
runner provides.

The function runs as plain Python, and then as a saga that is replayed after every step. Both must see the same values,
and each lookup and compensation must get its action's arguments.
"""

import re
from typing import NamedTuple

from tests.verification.differential.annotations import IMPORTS, Hint, draw_hint
from tests.verification.differential.classes import draw_schema
from tests.verification.differential.values import Values

POSITIONAL, EITHER, KEYWORD = range(3)
CASES = 4


class Parameter(NamedTuple):
    name: str
    hint: Hint
    kind: int = EITHER
    default: str = ""


class FunctionProgram(NamedTuple):
    text: str
    steps: list[str]

    def source(self):
        return f"{IMPORTS}from amends import RunningSaga\n\n\n{self.text}"

    def __str__(self):
        return self.text


def draw_functions(dice):
    schema = draw_schema(dice)
    writer = _Writer(dice, schema)
    parameters = writer.parameters()
    starts = [f"def start{index}(flow):\n    return flow({writer.arguments(parameters)})\n" for index in range(CASES)]
    writer.variables += parameters

    steps = [f"step{index}" for index in range(1 + dice.below(3))]
    body = ["probe.runs += 1"]
    for step in steps:
        body.append(writer.add_step(step))
        body.append(f'await saga.sleep("after_{step}", timedelta(hours=1))')
    result, value = writer.result(writer.variables)
    body += [f"probe.finish({_keywords(writer.variables)})", f"return {value}"]

    signature = f"saga: RunningSaga, {_declared(parameters)}"
    flow = "\n    ".join([f"async def flow({signature}) -> {_annotation(result)}:", *body])
    return FunctionProgram("\n\n".join([schema.source(), *writer.functions, flow + "\n", *starts]), steps)


class _Writer:
    def __init__(self, dice, schema):
        self._dice = dice
        self._values = Values(dice, schema)
        self._classes = [owner.hint for owner in schema.values()]
        self.variables = []
        self.functions = []

    def parameters(self):
        drawn = []
        for index in range(self._dice.choice([1, 2, 3, 0, 4])):
            hint = self._hint(self.variables)
            default = self._values.of(hint).source if self._dice.chance(40) else ""
            drawn.append(Parameter(f"f{100 + index}", hint, self._dice.choice([EITHER, KEYWORD]), default))

        drawn.sort(key=lambda parameter: (parameter.kind, parameter.kind == EITHER and bool(parameter.default)))
        if drawn and drawn[0].kind == EITHER and self._dice.chance(20):
            drawn[0] = drawn[0]._replace(kind=POSITIONAL)
        return drawn

    def arguments(self, parameters):
        """Pass each argument by position or by keyword, or leave it to its default."""
        positional = []
        keywords = []
        for index, parameter in enumerate(parameters):
            if parameter.default and self._dice.chance(50):
                continue
            value = self._value(parameter.hint, self.variables)
            may_be_positional = parameter.kind == EITHER and len(positional) == index
            if parameter.kind == POSITIONAL or (may_be_positional and self._dice.chance(60)):
                positional.append(value)
            else:
                keywords.insert(0, f"{parameter.name}={value}")
        return ", ".join(positional + keywords)

    def result(self, variables):
        if self._dice.chance(15):
            return None, "None"
        hint = self._hint(variables)
        return hint, self._value(hint, variables)

    def add_step(self, name):
        """Define an action, its compensation and perhaps its lookup. Return the statement that calls the action."""
        parameters = self.parameters()
        result, value = self.result(parameters)
        optional = Hint("optional", f"Optional[{_annotation(result)}]", "")
        self._define(name, parameters, result, f'act("{name}", {value}')
        response = Parameter("response", optional)
        taken = self._some([*parameters, response])
        if _may_refuse(result) and all(each.name != response.name for each in taken):
            taken.append(response._replace(kind=KEYWORD))
        self._define(f"undo_{name}", taken, None, f'undo("{name}"')
        if result and result.form not in ("optional", "json"):
            self._define(f"find_{name}", self._some(parameters), optional, f'find("{name}"')

        call = f'await saga.call(probe.steps["{name}"]({self.arguments(parameters)}))'
        self.variables += [Parameter(f"from_{name}", result)] if result else []
        return f"from_{name} = {call}"

    def _define(self, name, parameters, result, report):
        head = f"{self._dice.choice(['async def', 'def'])} {name}({_declared(parameters)}) -> {_annotation(result)}"
        self.functions.append(f"{head}:\n    return probe.{report}, {_keywords(parameters)})\n")

    def _some(self, parameters):
        """Return some of the parameters, in any order."""
        chosen = []
        kind = self._dice.choice([EITHER, EITHER, KEYWORD])
        for parameter in parameters:
            if not self._dice.chance(30):
                chosen.insert(self._dice.below(len(chosen) + 1), Parameter(parameter.name, parameter.hint, kind))
        return chosen

    def _hint(self, variables):
        if variables and self._dice.chance(50):
            return self._dice.choice(variables).hint
        return draw_hint(self._dice, self._classes)

    def _value(self, hint, variables):
        fitting = [variable.name for variable in variables if variable.hint.text == hint.text]
        return self._dice.choice(fitting) if fitting and self._dice.chance(80) else self._values.of(hint).source


def _may_refuse(result):
    """Whether a step may return False or None, which its compensation must be able to see."""
    return result is not None and (result.form == "json" or re.search("bool|None|Optional", result.text))


def _annotation(hint):
    return hint.text if hint else "None"


def _keywords(variables):
    return ", ".join(f"{variable.name}={variable.name}" for variable in variables)


def _declared(parameters):
    parts = []
    for name, hint, kind, default in parameters:
        if kind == KEYWORD and "*" not in parts:
            parts.append("*")
        parts.append(f"{name}: {hint.text}" + (default and f" = {default}"))
        if kind == POSITIONAL:
            parts.append("/")
    return ", ".join(parts)
