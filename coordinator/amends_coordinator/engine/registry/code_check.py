"""Finds the unfinished sagas that a version of a participant's code may be unable to finish or undo."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

from amends._shared.threads import to_thread
from amends.v1.registry_service_pb2 import Incompatibility
from amends.v1.saga_definition_pb2 import Call, Step
from amends_coordinator.core.model.client import TEMPLATE_NAME
from amends_coordinator.core.model.ids import DefinitionVersion, StepName
from amends_coordinator.core.model.progress import SagaProgress
from amends_coordinator.core.model.states import Direction, SagaState
from amends_coordinator.definitions.client_driven import EFFECT_METHOD
from amends_coordinator.definitions.compiled import parse_definition
from amends_coordinator.definitions.errors import DescriptorError
from amends_coordinator.definitions.versions.client_problems import declared_problems, resume_problems
from amends_coordinator.definitions.versions.problems import call_problems
from amends_coordinator.definitions.versions.remaining_calls import RemainingCall, remaining_calls
from amends_coordinator.ports.ledger import UnreadableDefinitionError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from amends.v1.saga_definition_pb2 import SagaDefinition
    from amends_coordinator.core.model.plan import StoredDefinition
    from amends_coordinator.definitions.catalog import Catalog
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.definitions.versions.client_problems import DeclaredSaga
    from amends_coordinator.definitions.versions.code import Code
    from amends_coordinator.definitions.versions.problems import Problem
    from amends_coordinator.engine.registry.registry import Registry
    from amends_coordinator.ports.ledger import Ledger


class CodeCheck:
    """One comparison of code with the ledger.

    The code answers for its own services, and for those that its participant had and no other participant has. An
    embedded application also answers for the services that nobody has.

    Args:
        code: The code to compare.
        name: Its participant. "" selects those that have had one of its services, or else the embedded one.
        registry: A registry that is up to date, including its history.
        may_see: Whether the caller may learn about the calls of a service.
        declared: The code's own sagas, by definition name.

    Attributes:
        candidates: The known participants, if none of them could be selected.
        owners: The participants that have had one of the services, if `name` is unknown and so may be mistyped.
    """

    def __init__(
        self,
        code: Code,
        name: str,
        registry: Registry,
        may_see: Callable[[str], bool],
        declared: Mapping[str, DeclaredSaga],
    ) -> None:
        history = registry.history
        remote = registry.stored_services()
        had = dict(remote)
        for row in history.deployments():
            had[row.participant] = had.get(row.participant, frozenset()) | history.codes[row.code_version].services
        owners = {participant for participant in had if not remote or had[participant] & code.services}
        names = {name} if name else owners
        self.owners = sorted(owners) if name and name not in had else []
        self.candidates = [] if names else sorted(had)
        self._code = code
        self._names = names
        self._may_see = may_see
        self._declared = declared
        self._is_embedded = names.isdisjoint(remote)
        self._former = {service for participant in names for service in had.get(participant, ())}
        others = remote.keys() - names
        self._foreign = {service for participant in others for service in remote[participant]}
        self._deployments = [deployment for deployment in history.deployments() if deployment.participant not in others]
        self._earlier = [history.codes[deployment.code_version] for deployment in self._deployments]
        self._definitions: dict[tuple[str, str], tuple[SagaDefinition, CompiledDefinition]] = {}
        self._problems: dict[tuple[object, ...], list[Problem]] = {}

    async def run(self, ledger: Ledger, catalog: Catalog) -> list[Incompatibility]:
        """Return the findings, sorted by definition, step and field. Raises `DescriptorError` for a declared output."""
        counts = await ledger.count_progress([deployment.created_time for deployment in self._deployments])
        for name, version in {key for sagas in counts for key in _definitions_of(sagas)}:
            with suppress(UnreadableDefinitionError, DescriptorError):  # no code can run these sagas
                if (stored := await ledger.get_definition(name, DefinitionVersion(version))) is not None:
                    for member in await to_thread(catalog.family, stored):
                        compiled = await to_thread(catalog.compiled, member)
                        self._definitions[member.name, member.version] = parse_definition(member), compiled
        return await to_thread(self._findings, counts)

    def _findings(self, counts: Mapping[SagaProgress, int]) -> list[Incompatibility]:
        totals: Counter[tuple[str, str, str]] = Counter()
        texts: dict[tuple[str, str, str], str] = {}
        for sagas, count in counts.items():
            found: dict[tuple[str, str, str], str] = {}
            for key in sorted(_definitions_of(sagas) & self._definitions.keys()):
                for step, problem in chain(self._problems_of(sagas, key), self._client_problems(sagas, key)):
                    found.setdefault((sagas.name, step, problem.field), problem.text)
            totals.update(dict.fromkeys(found, count))
            texts.update({place: min(text, texts.get(place, text)) for place, text in found.items()})
        return [_finding(*place, totals[place], texts[place]) for place in sorted(totals)]

    def _problems_of(
        self, sagas: SagaProgress, key: tuple[str, str], *, builds_input: bool = False
    ) -> Iterator[tuple[str, Problem]]:
        definition, compiled = self._definitions[key]
        template = key[1] if key[0] == TEMPLATE_NAME else ""
        if (handler := compiled.plan.on_dead_letter) is not None:
            yield from self._problems_of(_unstarted(handler, sagas), (handler.name, handler.version))
        calls = list(remaining_calls(sagas, definition, template, compiled.payload_builders))
        if builds_input and (builder := compiled.payload_builders.get("")):
            calls.append(RemainingCall(Step(name="(input)"), Direction.LOOKUP, Call(method=builder), frozenset()))
        for call in calls:
            if call.call.HasField("saga"):
                yield from self._child_problems(sagas, call)
                continue
            if not self._answers_for(call.call.method, call.step.participant):
                continue
            place = key, call.step.name, call.direction, sagas.period
            if place not in self._problems:
                # The code that served the method when the sagas started comes first.
                ran = [code for code in self._earlier[: sagas.period] if call.call.method in code.signatures]
                earlier = [ran[-1], *self._earlier] if ran else []
                self._problems[place] = list(call_problems(compiled, call, self._code, earlier))
            for problem in self._problems[place]:
                # This code can read a response that it has yet to return.
                source = compiled.plan.by_name[StepName(problem.source)] if problem.source in call.unanswered else None
                if source is None or source.declared.action.method not in self._code.methods:
                    yield call.call.method if template else call.step.name, problem

    def _child_problems(self, parents: SagaProgress, call: RemainingCall) -> Iterator[tuple[str, Problem]]:
        """Compare the code with a child that has not started. Only its parent reads its output."""
        child = _unstarted(call.call.saga, parents)
        key = (call.call.saga.name, call.call.saga.version)
        problems = self._problems_of(child, key, builds_input=not call.call.request.forwards_message)
        for step, problem in chain(problems, self._client_problems(child, key)):
            if step:
                yield f"{call.step.name}/{step}", problem

    def _client_problems(self, sagas: SagaProgress, key: tuple[str, str]) -> Iterator[tuple[str, Problem]]:
        if sagas.state is not SagaState.RUNNING:  # A saga that rolls back needs nothing more from its client.
            return
        name, version = key
        definition, compiled = self._definitions[key]
        if name != TEMPLATE_NAME:
            if declared := self._declared.get(name):
                yield from declared_problems(sagas, definition, compiled.schema, declared, self._code)
            return
        for step in (*definition.steps, *definition.on_compensated):
            method = step.action.method
            if (own := self._code.signatures.get(method)) is None or not self._answers_for(method, step.participant):
                continue
            for progress in sorted(
                candidate for candidate in sagas.steps if (candidate.template, candidate.step) == (version, step.name)
            ):
                if (key, progress) not in self._problems:
                    self._problems[key, progress] = list(resume_problems(progress, compiled.schema.method(method), own))
                yield from ((method, problem) for problem in self._problems[key, progress])

    def _answers_for(self, method: str, participant: str) -> bool:
        service = method.partition("/")[0]
        is_other = bool(participant and self._names) and participant not in self._names
        if method == EFFECT_METHOD or is_other or not self._may_see(service):
            return False
        is_left = service not in self._foreign and (self._is_embedded or service in self._former)
        return is_left or service in self._code.services


def _definitions_of(sagas: SagaProgress) -> set[tuple[str, str]]:
    return {(TEMPLATE_NAME, step.template) for step in sagas.steps if step.template} | {(sagas.name, sagas.version)}


def _unstarted(definition: StoredDefinition | SagaDefinition, starters: SagaProgress) -> SagaProgress:
    version = DefinitionVersion(definition.version)
    return SagaProgress(definition.name, version, SagaState.RUNNING, False, starters.period, frozenset())


def _finding(name: str, step: str, field: str, count: int, text: str) -> Incompatibility:
    place = f"step {step}" if step else "output"
    description = f"definition {name}, {place}, {count} unfinished saga{'s' * (count != 1)}: this code {text}"
    return Incompatibility(definition_name=name, step=step, field=field, saga_count=count, description=description)
