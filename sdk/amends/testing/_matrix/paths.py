"""Finds the paths through a saga, and the cases on each.

A path is a scenario and the rejections that the matrix injects into it. The explorer runs each path once, without any
other fault. A step that no earlier path has run gets its cases on this path. The explorer then rejects
the later steps in turn, which finds the fallback of a fallback.

Three rules bound the number of cases:

* A scenario has cases for every step that it runs, but a rejection only for the steps that have none yet.
* A method that already has every fault gets only those that its handler can tell apart.
* `MAX_REJECTIONS` and `MAX_COMBINATIONS` limit the search. The reports say when either leaves out a path.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from amends._definition.steps import StepKind
from amends.errors import DefinitionError
from amends.testing._matrix import catalogue
from amends.testing._matrix.cases import EITHER, NO_FAULT, rejection_of
from amends.testing._matrix.discovery import calls_of, discovered_cases
from amends.testing._matrix.faults import ACTION, COMPENSATION

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

    from amends.testing._matrix.cases import AnyStep, Cases, FaultCase, Record
    from amends.testing._matrix.discovery import Recorder

MAX_REJECTIONS = 4
"""The longest chain of rejections on one path. A program that tries again for ever has no last fallback."""

MAX_COMBINATIONS = 12
"""How often a scenario combines the rejections of steps that do not lead to one another."""

REDUNDANT_FAULTS = frozenset(
    {fault.name for fault in (*catalogue.KILLED, *catalogue.UNTIL_PARKED)}
    | {"request-lost", "reply-late", "garbage-reply", "down-for-a-while", "down-until-timeout", "timeout-during"}
    | {"request-always-lost", "participant-always-dies", "abort-before", "abort-after", "rejected"}
)
"""To a handler, each of these looks like one of the other faults, or like none."""


@dataclass(frozen=True, slots=True)
class _Path:
    """A path. `start` is its case without a further fault, and `first` is the position after its last rejection."""

    start: FaultCase
    first: int = 0


class Explorer:
    """Collects the cases of one matrix.

    Args:
        recorder: Runs the saga.
        cases_for: Creates the cases of a recorded run.

    Attributes:
        skipped_paths: For each limit that the search has reached, the first path that it left out.
    """

    def __init__(self, recorder: Recorder, cases_for: Callable[[Record], Cases]) -> None:
        self._recorder = recorder
        self._cases_for = cases_for
        self._cases: dict[str, FaultCase] = {}
        self._own_steps: set[str] | None = None
        self._steps: dict[str, AnyStep] = {}
        self._ran: set[str] = set()
        self._covered: set[Hashable] = set()
        self._methods: set[Hashable] = set()
        self.skipped_paths: dict[str, str] = {}

    def explore(self, baseline: FaultCase, listed: Iterable[FaultCase] | None = None) -> bool:
        """Add the cases of a scenario. Return False, and add only the baseline, if that fails.

        Args:
            baseline: The scenario's case without a fault.
            listed: Its cases if a definition gives them. They then replace those of its first path.
        """
        if baseline.name in self._cases:
            raise DefinitionError(
                f"scenario {baseline.scenario!r} has the name of one of the matrix's paths; rename it"
            )
        record = self._recorder.record(baseline)
        self._cases[baseline.name] = baseline
        if not record.consistent:
            return False
        cases = self._cases_for(record)
        start = replace(baseline, known_steps=record.known_steps)
        self._add(self._placed(cases.all(), start, record) if listed is None else listed, record, cases.steps())
        self._follow_rejections(_Path(replace(start, ends=start.ends | EITHER)))
        if listed is not None:
            self._own_steps = {step.name for step in cases.steps()}
        return True

    def cases(self) -> tuple[FaultCase, ...]:
        """Return the cases. A listed step that only another path runs has its cases there."""
        moved = set[str]() if self._own_steps is None else self._ran - self._own_steps
        return tuple(
            case for case in self._cases.values() if case.scenario or case.rejections or _own_step(case) not in moved
        )

    def not_run(self) -> Iterator[str]:
        """Yield the actions and compensations that no case runs, as "step/direction"."""
        calls = calls_of(self.cases(), self._recorder)

        def is_called(step: str, direction: str) -> bool:
            aimed = (call for call in calls if _own_step(call.typical) == step)
            return any(case.attempts for case in aimed if _own_direction(case.typical) == direction)

        for name, step in self._steps.items():
            if name not in self._ran and not is_called(name, ACTION):
                yield f"{name}/{ACTION}"
            if step.kind is StepKind.COMPENSATABLE and not is_called(name, COMPENSATION):
                yield f"{name}/{COMPENSATION}"
        inner = [call for call in calls if "~" in call.typical.step and call.typical.call in (ACTION, COMPENSATION)]
        ran = {(case.typical.step, case.typical.call) for case in inner if case.attempts}
        yield from sorted(map("/".join, {(case.typical.step, case.typical.call) for case in inner} - ran))

    def _follow_rejections(self, root: _Path) -> None:
        """Reject each step in turn, breadth first, and add the cases of the steps that this leads to."""
        record = self._recorder.record(root.start)
        paths = deque([(root, record.steps)])
        combinations = 0
        while paths:
            path, new = paths.popleft()
            record = self._recorder.record(path.start)
            cases = self._cases_for(record)
            for position, step in enumerate(record.steps[path.first :], path.first):
                unseen = [step for step in record.all_steps if _identity(step) not in self._covered]
                if not cases.may_branch_at(step, unseen):
                    continue
                if len(path.start.rejections) == MAX_REJECTIONS:
                    self._skip(path.start, step, f"{MAX_REJECTIONS} rejections on a path")
                elif step not in new and combinations == MAX_COMBINATIONS:
                    self._skip(path.start, step, f"{MAX_COMBINATIONS} combinations of rejections")
                else:
                    combinations += step not in new
                    start, found = self._reject(path.start, step)
                    if len(self._recorder.record(start).steps) > position + 1:
                        paths.append((_Path(start, position + 1), found))

    def _skip(self, start: FaultCase, step: AnyStep, limit: str) -> None:
        parts = (start.saga, start.scenario, *start.rejections, _label(step))
        self.skipped_paths.setdefault(limit, "/".join(filter(None, parts)))

    def _reject(self, start: FaultCase, step: AnyStep) -> tuple[FaultCase, list[AnyStep]]:
        """Extend a path by a rejection and add its cases. Return the path's start and its new steps."""
        setup = start.setup
        reject = rejection_of(step)
        start = replace(start, rejections=(*start.rejections, _label(step)), setup=lambda: (*setup(), *reject()))
        record = self._recorder.record(start)
        if not record.is_usable:
            if not record.consistent:
                self._cases[start.name] = replace(start, troubles=start.setup)
            return start, []
        start = replace(start, known_steps=record.known_steps)
        cases = self._cases_for(record)
        new = [step_cases for step_cases in cases.steps() if _identity(step_cases) not in self._covered]
        baseline = [_on_path(cases.baseline(), start)] if new or not record.consistent else []
        self._add([*baseline, *self._placed(cases.following(new), start, record)], record, new)
        return start, new

    def _placed(self, cases: Iterable[FaultCase], start: FaultCase, record: Record) -> Iterator[FaultCase]:
        """Put cases on a path, without the faults that would repeat what their method has been through."""
        tested = {step.name for step in record.all_steps if _method(step, record) in self._methods}
        for case in cases:
            if case.fault == NO_FAULT or (case.fault in REDUNDANT_FAULTS and _own_step(case) in tested):
                continue
            yield _on_path(case, start)

    def _add(self, cases: Iterable[FaultCase], record: Record, steps: Sequence[AnyStep]) -> None:
        """Add the cases of these steps of a run, and those that they reveal."""
        given = list(cases)
        for case in (*given, *discovered_cases(given, self._recorder)):
            self._cases.setdefault(case.name, case)
        self._steps |= {step.name: step for step in record.all_steps if step.name not in self._steps}
        self._ran.update(step.name for step in record.steps)
        self._covered.update(map(_identity, steps))
        self._methods.update(_method(step, record) for step in steps)
        waiting = [step for step in record.saga.steps_once_compensated if step.options.when is not None]
        for call in calls_of(given, self._recorder):
            if call.typical.call == COMPENSATION and not self._covered.issuperset(map(_identity, waiting)):
                self._follow_rollback(call.typical)

    def _follow_rollback(self, start: FaultCase) -> None:
        """Add the cases of the `on_compensated` steps whose condition holds in the rollback of this case."""
        record = self._recorder.record(start)
        new = [step for step in record.steps if step.begins_once_compensated and _identity(step) not in self._covered]
        if new and record.is_usable:
            start = replace(start, rejections=(*start.rejections, f"{start.step}-compensated"))
            self._add(self._placed(self._cases_for(record).following(new), start, record), record, new)


def _label(step: AnyStep) -> str:
    """Name the rejection of a step, or the timeout of a wait, in a path."""
    return f"{step.name}-{'rejected' if step.has_action else 'timed-out'}"


def _own_step(case: FaultCase) -> str:
    """Return the saga's step that has the case's call, or whose child has."""
    return case.step.partition("~")[0].removesuffix("-undo").partition(".")[0]


def _own_direction(case: FaultCase) -> str:
    call, is_in_child, _ = case.step.partition("~")
    return case.direction if not is_in_child else COMPENSATION if call.endswith("-undo") else ACTION


def _on_path(case: FaultCase, start: FaultCase) -> FaultCase:
    return replace(
        case,
        scenario=start.scenario,
        rejections=start.rejections,
        known_steps=start.known_steps,
        setup=lambda: (*case.setup(), *start.setup()),
        troubles=lambda: (*case.troubles(), *start.setup()),
    )


def _calls(step: AnyStep) -> Hashable:
    """Identify the handlers that a step calls."""
    calls = (step.action if step.has_action else None, step.compensation, step.lookup)
    return (step.kind, *(call and call.call.method.full_name for call in calls))


def _identity(step: AnyStep) -> Hashable:
    """Identify a step across runs. A program may use one name for different methods."""
    return (step.name, _calls(step))


def _method(step: AnyStep, record: Record) -> Hashable:
    """Identify the code that a step runs. A handler that rejects runs other code than one that succeeds."""
    return (_calls(step) if step.has_action else _identity(step), bool(record.rejected(step)))
