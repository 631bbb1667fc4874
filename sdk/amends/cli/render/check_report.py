"""Renders the result of `check` as text or JSON. Text from a definition is never treated as markup."""

import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any as Json

from rich.console import Console
from rich.text import Text

from amends._text.formats import cut
from amends._warnings.emitting import is_accepted
from amends._warnings.entries.definitions import LONG_LOCK
from amends.cli.render.terminal import BACKWARD, BAD, GOOD, QUIET
from amends.v1.saga_definition_pb2 import SagaDefinition
lazy from amends_coordinator.definitions.errors import DefinitionWarning, Violation
lazy from amends_coordinator.definitions.explain import CallExplanation, Explanation, StepExplanation

LONGEST_SENTENCE = 1_000
LABEL_WIDTH = 13
PLACE = re.compile(r"(?:steps|on_compensated)\[\d+\]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Checked:
    """A definition with its errors or its explanation. `source` is the file or module that it came from."""

    source: str
    name: str
    definition: SagaDefinition | None
    faults: tuple[Violation, ...] = ()
    resolved: SagaDefinition | None = None
    explanation: Explanation | None = None
    unbuilt: tuple[Violation, ...] = ()
    """The children whose input no service is known to build. Only `check` fails on them: the definition is valid, and
    its sagas may never reach such a child."""
    has_findings: bool = False
    """Whether `--against` has a finding about the unfinished sagas of this name."""

    @property
    def version(self) -> str:
        """The definition's version, or an empty string if it is invalid."""
        return self.explanation.version if self.explanation is not None else ""

    @property
    def warnings(self) -> tuple[DefinitionWarning, ...]:
        """The warnings about a valid definition."""
        return self.explanation.warnings if self.explanation is not None else ()

    @property
    def lacks_types(self) -> bool:
        """Whether the definition is invalid and carries no descriptors."""
        return bool(self.faults) and self.definition is not None and not self.definition.descriptors.file

    def with_warnings(self, added: Iterable[DefinitionWarning]) -> Checked:
        """Return a copy with more warnings. An invalid definition gets none."""
        if self.explanation is None:
            return self
        return replace(self, explanation=replace(self.explanation, warnings=(*self.warnings, *added)))

    def without_accepted(self, long_lock_ok: Container[str]) -> Checked:
        """Return a copy without the accepted warnings. `long_lock_ok` names the sagas that may hold a lock for long."""
        if self.explanation is None:
            return self

        def is_reported(warning: DefinitionWarning) -> bool:
            text = warning.description
            is_intended_lock = text.kind is LONG_LOCK and text.subject in long_lock_ok
            return not (is_intended_lock or is_accepted(text))

        warnings = tuple(filter(is_reported, self.warnings))
        return replace(self, explanation=replace(self.explanation, warnings=warnings))

    def step_at(self, path: str) -> str:
        """Return the name of the step that a path points into, or an empty string."""
        match = PLACE.match(path)
        if not match or self.definition is None:
            return ""
        return step_names(self.definition).get(match[0], "")


def step_names(definition: SagaDefinition) -> Mapping[str, str]:
    """Map paths such as "steps[0]" to step names."""
    lists = {"steps": definition.steps, "on_compensated": definition.on_compensated}
    return {f"{path}[{index}]": step.name for path, steps in lists.items() for index, step in enumerate(steps)}


def as_json(checked: Checked) -> dict[str, Json]:
    """Return the result for `--json`."""
    result: dict[str, Json] = {
        "source": checked.source,
        "name": checked.name,
        "faults": [_as_json(checked, fault) for fault in checked.faults],
    }
    if checked.explanation is not None:
        result |= asdict(checked.explanation)
        result["warnings"] = [
            _as_json(checked, warning) | {"code": warning.description.code} for warning in checked.warnings
        ]
    return result


def _as_json(checked: Checked, fault: Violation) -> dict[str, str]:
    return {"path": fault.path, "step": checked.step_at(fault.path), "description": str(fault.description)}


def print_report(results: Sequence[Checked], output: Console) -> None:
    """Explain each valid definition. The warnings and then the errors come last, where a terminal shows them."""
    sections = [(checked, _steps(checked.explanation)) for checked in results if checked.explanation is not None]
    sections += [(checked, _findings(checked)) for checked in results if checked.warnings]
    sections += [(checked, _findings(checked)) for checked in results if checked.faults]
    for checked, lines in sections:
        for line in (*_headline(checked), *lines, Text()):
            output.print(line, soft_wrap=True)


def _headline(checked: Checked) -> Iterator[Text]:
    line = Text(cut(checked.name) or "a saga", "bold").append(": ", "not bold")
    if checked.explanation is None:
        line.append(_counted(len(checked.faults), "fault"), BAD)
    else:
        verdict = Text("may not suit its unfinished sagas", BAD) if checked.has_findings else Text("fine", GOOD)
        line.append(verdict).append(f", version {checked.explanation.version}")
        if checked.warnings:
            line.append(f", {_counted(len(checked.warnings), 'warning')}", BACKWARD)
    yield line.append(f"  ({cut(checked.source)})", QUIET)


def _findings(checked: Checked) -> Iterator[Text]:
    for fault in checked.faults:
        yield _sentence(checked, fault, "", "")
    for warning in checked.warnings:
        yield _sentence(checked, warning, "warning: ", BACKWARD)


def _steps(explanation: Explanation) -> Iterator[Text]:
    takes = f"takes {explanation.input_type}; must end in {explanation.timeout}"
    yield Text(f"  {takes}, else rolls back or, past its point of no return, calls an operator", QUIET)
    if explanation.repair_timeout:
        final = f"; {cut(', '.join(explanation.final_reasons))} rolls back at once" if explanation.final_reasons else ""
        stop = f"a failed step or the timeout waits {explanation.repair_timeout} for `amends saga retry`"
        yield Text(f"  before it rolls back, {stop}{final}", QUIET)
    if explanation.built_by:
        yield Text(f"  {explanation.built_by} builds an input or signal that is sent as JSON", QUIET)
    if explanation.locks:
        wait = f"waits at most {explanation.lock_timeout} for them, else rolls back; the timeout begins afterwards"
        yield Text.assemble("  ", ("locks", "bold"), f", held until the saga ends; {wait}")
        yield from (Text(f"      {cut(lock, LONGEST_SENTENCE)}") for lock in explanation.locks)
    if explanation.function:
        yield Text.assemble("  ", ("function", "bold"), f", served as {explanation.function}")
        yield Text("      amends cannot read a function's steps; test them with FaultMatrix and `check --against`")
        yield from (_labelled("signal", signal) for signal in explanation.signals)

    for step in explanation.steps:
        yield from _step(step, step.kind.lower().replace("read_only", "nothing to undo"))
    for step in explanation.on_compensated:
        yield from _step(step, "once the saga is compensated")
    if explanation.on_dead_letter is not None:
        yield from _step(explanation.on_dead_letter, "for each dead letter")
    if explanation.output_type:
        yield Text.assemble("  ", ("output", "bold"), f", of type {explanation.output_type}")
        yield from (Text(f"      {cut(field, LONGEST_SENTENCE)}") for field in explanation.output)

    for child in explanation.children:
        yield Text.assemble("  child saga ", (child.name, "bold"), f", version {child.version}")
        yield from (Text("  ") + line for line in _steps(child))


def _step(step: StepExplanation, kind: str) -> Iterator[Text]:
    waits = f"after {', '.join(step.after)}" if step.after else "at once"
    yield Text.assemble("  ", (step.name, "bold"), f", {kind}, {waits}")
    for index, sentence in enumerate(step.flow):
        yield _labelled("runs" if index == 0 else "", sentence)
    if step.action is None and step.compensation is None:
        return

    for label, call in (("action", step.action), ("undo", step.compensation), ("lookup", step.lookup)):
        yield from _call(label, call)
    if step.key:
        yield _labelled("key", step.key)
    if step.participant:
        yield _labelled("served by", step.participant)
    for index, sentence in enumerate(step.when_unknown):
        yield _labelled("if unknown" if index == 0 else "", sentence)


def _call(label: str, call: CallExplanation | None) -> Iterator[Text]:
    if call is None:
        yield _labelled(label, "none")
        return
    yield _labelled(label, call.method)
    for field in call.fields:
        yield _labelled("", f"  {field}")


def _labelled(label: str, text: str) -> Text:
    return Text.assemble("    ", (label.ljust(LABEL_WIDTH), QUIET), cut(text, LONGEST_SENTENCE))


def _sentence(checked: Checked, fault: Violation, word: str, style: str) -> Text:
    name = checked.step_at(fault.path)
    place = f"{fault.path} (step {cut(name)})" if name else fault.path
    where = f"{place}: " if place else ""
    return Text.assemble("  ", (word, style), where, cut(fault.description, LONGEST_SENTENCE))


def _counted(count: int, what: str) -> str:
    return f"{count} {what}" if count == 1 else f"{count} {what}s"
