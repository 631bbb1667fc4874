"""Names the methods of gRPC servicers that declare no guarantee, for the `check` command.

The command cannot see which methods a saga function or a client-driven saga calls, so it examines the servicers.
"""

from collections.abc import Iterator, Sequence

from amends._payloads.protos.descriptors import step_options
from amends._protocol.definitions.side_effects import has_no_side_effects
from amends._steps.services import ServedService
from amends._warnings.emitting import is_accepted
from amends._warnings.entries.definitions import UNDECLARED_GUARANTEE
from amends.cli.render.check_report import Checked


def undeclared_guarantees(services: Sequence[ServedService], results: Sequence[Checked]) -> list[str]:
    """Return a line for each undeclared method, unless a checked saga calls it. That saga's own report covers it."""
    definitions = (checked.resolved for checked in results if checked.resolved is not None)
    steps = (step for saga in definitions for step in (*saga.steps, *saga.on_compensated, saga.on_dead_letter))
    called = {call.method for step in steps for call in (step.action, step.compensation, step.lookup)}

    methods = {method for service in services if service.servicer for method in _undeclared_methods(service)}
    warnings = (UNDECLARED_GUARANTEE(method, method=method) for method in sorted(methods - called))
    return [f"Notice: {warning}" for warning in warnings if not is_accepted(warning)]


def _undeclared_methods(service: ServedService) -> Iterator[str]:
    """A lookup or another read needs no guarantee, and a stream cannot be a step."""
    methods = service.descriptor.methods
    lookups = {step_options(method).lookup for method in methods}
    for method in methods:
        full_name = f"{service.name}/{method.name}"
        is_stream = method.client_streaming or method.server_streaming
        only_reads = has_no_side_effects(method) or lookups & {method.name, full_name}
        if not (step_options(method).guarantee or is_stream or only_reads):
            yield full_name
