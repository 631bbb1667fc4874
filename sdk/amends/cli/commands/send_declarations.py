"""Names the services that lack a declaration which `amends.http.send` needs, for the `check` command.

Only running a step shows whether it calls `send`. So in a program that imports it, every service is examined.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from amends._definition.decorators.python_steps import is_user_step
from amends._steps.call import SendDeclarations
from amends._warnings.emitting import is_accepted
from amends._warnings.entries.steps import UNDECLARED_BARRIER, UNDECLARED_DATABASE_WRITES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import ModuleType

    from amends._steps.services import ServedService
    from amends._warnings.kinds import WarningText


def missing_declarations(modules: Sequence[ModuleType], services: Sequence[ServedService]) -> list[str]:
    """Return a line for each missing declaration.

    Args:
        modules: The targets, and the modules that importing them has loaded.
        services: Their services.
    """
    if not any(map(_has_send, modules)):
        return []
    warnings = {warning for service in services for warning in _warnings(service)}
    return [f"Notice: {warning}" for warning in sorted(warnings) if not is_accepted(warning)]


def _has_send(module: ModuleType) -> bool:
    """Return whether this is `amends.http`, or has imported `send` from it."""
    http = sys.modules.get("amends.http")
    return http is not None and any(value is http.send for value in getattr(module, "__dict__", {}).values())


def _warnings(served: ServedService) -> Iterator[WarningText]:
    if served.servicer is not None:
        declared = SendDeclarations.of_servicer(served.servicer)
        name = served.name
        declares_barrier = declared.has_no_barrier
        makes_promise = declared.ignores_database_writes
    elif any(is_user_step(step.function) for step in served.steps):
        service = served.steps[0].service
        name = service.name
        has_database = bool(service.barrier or service.barrier_attribute)
        declares_barrier = has_database or service.barrier is False
        makes_promise = has_database or service.ignore_database_writes
    else:
        return

    if not declares_barrier:
        yield UNDECLARED_BARRIER(name)
    if not makes_promise:
        yield UNDECLARED_DATABASE_WRITES(name)
