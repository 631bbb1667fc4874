"""Builders for saga functions and the steps that their runs add. Times are in seconds."""

from dataclasses import replace

from msgspec import structs

from amends_coordinator.core.functions.runs import with_session
from amends_coordinator.core.model.growing_saga import LAUNCH, TEMPLATE_STEP, AddedStep, FunctionPlan, StepRole
from amends_coordinator.core.model.plan import NO_CALL, SignalPlan, StepPlan
from amends_coordinator.core.model.states import StepKind
from tests.support.core.sagas import SECOND, at, saga_of, saga_with, step

SIGNALS = ("card", "offer", "stop", "far")


def function_of(*, budget=None, timeout_s=1_000, **options):
    """Build a new saga function that takes `SIGNALS`. `budget` is the launch's, and `options` are fields of `Plan`."""
    launch = step(LAUNCH, StepKind.READ_ONLY, budget=budget, response_read=True)
    signals = [
        StepPlan(name=name, kind=StepKind.READ_ONLY, after=(), action=NO_CALL, form=SignalPlan(timeout_us=0))
        for name in SIGNALS
    ]
    saga = saga_with((launch, *signals), timeout_s=timeout_s)
    plan = FunctionPlan.of(replace(saga.plan, is_function=True, **options))
    return with_session(structs.replace(saga, plan=plan), at(0).node)


def added_call(plan, role=StepRole.CALL):
    """Turn the plan of a step into what a run sends."""
    template = saga_of(replace(plan, name=TEMPLATE_STEP)).plan
    return AddedStep(name=plan.name, role=role, template=template, only_reads=plan.only_reads)


def added_wait(name, role, seconds=0):
    return AddedStep(name=name, role=role, template=function_of().plan.declared, effect_timeout_us=seconds * SECOND)
