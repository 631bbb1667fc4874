"""Selects between the steps written in Python and the protobuf methods of the participants."""

from amends._steps.services import descriptors_of, read_servicer
from amends.v1.registry_service_pb2 import RegisterParticipantRequest
from tests.support.generated import protobuf
from tests.support.generated.long_steps.service import long_methods, long_service_of
from tests.support.generated.participants import service_of
from tests.support.generated.scenario import PARTICIPANTS, PROTOBUF_GUARDS, STATIC

FUNCTION_GUARDS = sorted({guard for name, guards in PARTICIPANTS.items() if name != STATIC for guard in guards})
_FUNCTIONS = {guard: service_of(None, guard) for guard in FUNCTION_GUARDS}
_METHODS = {guard: protobuf.steps_of(guard) for guard in PROTOBUF_GUARDS}


def is_protobuf(step):
    return step.participant == STATIC or (step.protobuf and step.guard in PROTOBUF_GUARDS)


def methods_of(step):
    """Return the steps of the service that a generated step calls, by name."""
    if step.is_long:
        return long_methods(step.guard)
    return (_METHODS if is_protobuf(step) else _FUNCTIONS)[step.guard]


def payload_of(step, value):
    """Return a payload dataclass in the form that the step's service takes."""
    return protobuf.to_protobuf(value) if is_protobuf(step) else value


def services_of(database, *, declares=False, has_limits=False, has_long_steps=False):
    guards = PARTICIPANTS[database.participant]
    function_guards = () if database.participant == STATIC else guards
    options = {"declares": declares, "has_limits": has_limits}
    functions = [service_of(database, guard, **options).service for guard in function_guards]
    if has_long_steps and function_guards:
        functions += [long_service_of(database, guard, has_limits=has_limits).service for guard in ("key", "barrier")]
    return functions + [protobuf.servicer_of(database, guard) for guard in guards if guard in PROTOBUF_GUARDS]


def registration_of(name, servicers):
    """Return a request that lacks only the instance or the connection."""
    services = [service for servicer in servicers for service in read_servicer(servicer)]
    names = [service.name for service in services]
    return RegisterParticipantRequest(name=name, services=names, descriptors=descriptors_of(services))
