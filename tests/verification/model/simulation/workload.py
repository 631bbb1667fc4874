"""The simulated sagas. Each has the compensatable steps a and b, the pivot c and the retriable step d."""

from dataclasses import dataclass
from datetime import timedelta
from functools import cache

from msgspec.structs import replace

from amends import Saga
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.core.model.growing_saga import LAUNCH, AddedStep, StepRole
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.definitions.catalog import Catalog
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.step_definitions import RequestedSteps, empty_definition, resolve_header
from amends_coordinator.definitions.validation.registration import resolve
from tests.support.timelines.sagas import GUARDED, timeline

TIMEOUT = timedelta(hours=1)
LOCK_TIMEOUTS = {"patient": TIMEOUT, "impatient": timedelta(seconds=3), "refusing": timedelta(0)}
DECLINED = "declined"
"""The first pivot of the function, which is always rejected."""
CHARGE = "c"
SHIP = "d"
SIGNAL = "card"
CANCEL = "cancel"


@dataclass
class Transfer:
    accounts: list[str]


@cache  # Compiling the definitions takes longer than running a seed.
class Workload:
    """Two declared sagas, three with locks, and the definition and steps of a client-driven saga and a function."""

    def __init__(self):
        self.catalog = Catalog()
        self.definitions = {}
        sequential = _definition(timeline("sequential", timeout=TIMEOUT), after=None)
        parallel = _definition(timeline("parallel", timeout=TIMEOUT), after=[])
        self.locking = {name: self._store(resolve(_locking_definition(name))) for name in LOCK_TIMEOUTS}
        self.declared = [self._store(resolve(each)) for each in (sequential, parallel)]
        self.header = self._store(resolve_header(empty_definition("simulated")))
        for step in sequential.steps:
            step.ClearField("after")
            step.ClearField("after_none")
        steps = sequential.steps
        descriptors = sequential.descriptors
        self.calls = [self._added(RequestedSteps(StepRole.CALL, [step]), descriptors)[0] for step in steps[:2]]
        self.commit_steps = self._added(RequestedSteps(StepRole.COMMIT, steps[2:]), descriptors)

        self.function = self._store(resolve(_function_definition(sequential)))
        self.locking_function = self._store(resolve(_function_definition(_locking_definition("patient"))))
        definitions = (sequential, parallel, _function_definition(sequential))
        self.repaired = [self._store(resolve(_with_repair_timeout(each, TIMEOUT))) for each in definitions]
        self.brief_repair = self._store(resolve(_with_repair_timeout(parallel, timedelta(seconds=5))))

        declared = self.catalog.plan(self.function).declared
        pivot, retriable = (self._added(RequestedSteps(StepRole.CALL, [step]), descriptors)[0] for step in steps[2:])
        self.listener = AddedStep(name=f"{CANCEL}-1", role=StepRole.SIGNAL, template=declared)
        self.function_steps = (
            *self.calls,
            replace(pivot, name=DECLINED),
            AddedStep(name=f"{SIGNAL}-1", role=StepRole.SIGNAL, template=declared),
            pivot,
            AddedStep(name="pause", role=StepRole.SLEEP, template=declared, effect_timeout_us=2_000_000),
            retriable,
        )

    def transfer(self, accounts):
        """Return the input of a saga that locks these accounts."""
        definition = self.catalog.compiled(self.locking["patient"])
        transfer_class = message_class(definition.schema.message(definition.input_type))
        return transfer_class(accounts=accounts).SerializeToString()

    def _added(self, requested, descriptors):
        return requested.instantiate(self.catalog.compiled(self._store(requested.template(descriptors, ()))))

    def _store(self, resolved):
        content = resolved.SerializeToString(deterministic=True)
        stored = StoredDefinition(name=resolved.name, version=resolved.version, content=content, created_time=1)
        self.catalog.compiled(stored)  # A warm cache keeps a seed independent of the seeds before it.
        return self.definitions.setdefault((stored.name, stored.version), stored)


def _function_definition(declared):
    launch = {"name": LAUNCH, "kind": "STEP_KIND_READ_ONLY", "action": {"method": declared.steps[0].lookup.method}}
    signals = [{"name": name, "signal": {"message_type": declared.input_type}} for name in (SIGNAL, CANCEL)]
    return SagaDefinition(
        name=f"{declared.name}-function",
        function=True,
        input_type=declared.input_type,
        timeout=declared.timeout,
        descriptors=declared.descriptors,
        locks=declared.locks,
        lock_timeout=declared.lock_timeout if declared.locks else None,
        steps=[launch, *signals],
    )


def _with_repair_timeout(definition, timeout):
    changed = SagaDefinition()
    changed.CopyFrom(definition)
    changed.name += f"-repaired-{timeout.seconds}"
    changed.repair_timeout.FromTimedelta(timeout)
    return changed


def _locking_definition(name):
    saga = Saga(name, input=Transfer, timeout=TIMEOUT, lock_timeout=LOCK_TIMEOUTS[name])
    saga.lock("account", saga.input.accounts)
    return _definition(saga, after=[])


def _definition(saga, *, after):
    first = [saga.step(step, GUARDED.do(name=step), after=after) for step in "ab"]
    for step in first:
        step.compensated_by(GUARDED.undo(name=step.name), by_key=True)
    first[0].looked_up_by(GUARDED.find(name="a"))
    saga.pivot("c", GUARDED.do(name="c"), after=first)
    saga.retriable("d", GUARDED.do(name="d"))
    return saga.definition()
