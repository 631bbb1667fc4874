"""Typed sagas over your own gRPC services.

Import public names from this package; submodules may move. Names load lazily, so importing the generated code in
`amends.v1` does not load the rest of the SDK.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from amends._client.attached_saga import AttachedSaga
    from amends._client.client import SagaClient
    from amends._client.effect import SagaEffect
    from amends._client.handle import SagaHandle
    from amends._client.open_saga import OpenSaga
    from amends._client.step_requests import DeferredStep
    from amends._client.sync_client import SyncSagaClient, SyncSagaHandle
    from amends._client.sync_sagas import SyncAttachedSaga, SyncOpenSaga
    from amends._connection.credentials import Credentials
    from amends._definition.conditions import Condition, is_one_of, is_set, not_, not_none
    from amends._definition.functions import FunctionStep, MethodStep, Service
    from amends._definition.methods import Call, Method, method
    from amends._definition.options import Codes, Guarantee, OnUnknown, Retry
    from amends._definition.payloads.value_types import OffsetDatetime
    from amends._definition.saga import CompensationFailurePolicy, Saga
    from amends._definition.steps import ForEach, Step
    from amends._definition.templates import nested
    from amends._embedded.api import embedded, embedded_address, embedded_sync
    from amends.errors import (
        AmendsError,
        ClientClosedError,
        CoordinatorError,
        CoordinatorUnavailableError,
        CredentialsError,
        DefinitionError,
        DefinitionNotFoundError,
        DriverReplacedError,
        EmbeddedError,
        FieldFault,
        InvalidAddressError,
        InvalidDefinitionError,
        InvalidRequestError,
        NoStepResponseError,
        NotACoordinatorError,
        NotAValueError,
        NotYetError,
        OutputPurgedError,
        OverloadedError,
        PastPointOfNoReturnError,
        PermissionDeniedError,
        SagaCompensated,
        SagaCompensationFailed,
        SagaIdInUseError,
        SagaNotFoundError,
        SagaNotRunningError,
        SignalConflictError,
        SignalNotExpectedError,
        StepNameInUseError,
        StepRejected,
        StepsOpenError,
        TooManyStepsError,
        UnauthenticatedError,
        UnknownFieldError,
        UnreadableAnswerError,
        UnreadablePayloadError,
        UnsupportedRuntimeError,
        WaitTimeoutError,
        WrongMessageError,
    )
    from amends.keys import KEY_NAMESPACE, key_uuid
    from amends.participant import (
        Announcer,
        CannotListenError,
        DescriptorConflictError,
        InvalidParticipantError,
        NotDone,
        NotInStep,
        NotStartedError,
        ParticipantServer,
        Rejected,
        RequireCaller,
        StepContext,
        StepInterceptor,
        SyncAnnouncer,
        SyncRequireCaller,
        SyncStepInterceptor,
        TryLater,
        WiringFault,
        current_step,
    )
    from amends.results import Committed, Compensated, CompensationFailed, DeadLetterNotice, OpenDeadLetter, SagaFailure

__all__ = [
    "KEY_NAMESPACE",
    "AmendsError",
    "Announcer",
    "AttachedSaga",
    "Call",
    "CannotListenError",
    "ClientClosedError",
    "Codes",
    "Committed",
    "Compensated",
    "CompensationFailed",
    "CompensationFailurePolicy",
    "Condition",
    "CoordinatorError",
    "CoordinatorUnavailableError",
    "Credentials",
    "CredentialsError",
    "DeadLetterNotice",
    "DeferredStep",
    "DefinitionError",
    "DefinitionNotFoundError",
    "DescriptorConflictError",
    "DriverReplacedError",
    "EmbeddedError",
    "FieldFault",
    "ForEach",
    "FunctionStep",
    "Guarantee",
    "InvalidAddressError",
    "InvalidDefinitionError",
    "InvalidParticipantError",
    "InvalidRequestError",
    "Method",
    "MethodStep",
    "NoStepResponseError",
    "NotACoordinatorError",
    "NotAValueError",
    "NotDone",
    "NotInStep",
    "NotStartedError",
    "NotYetError",
    "OffsetDatetime",
    "OnUnknown",
    "OpenDeadLetter",
    "OpenSaga",
    "OutputPurgedError",
    "OverloadedError",
    "ParticipantServer",
    "PastPointOfNoReturnError",
    "PermissionDeniedError",
    "Rejected",
    "RequireCaller",
    "Retry",
    "Saga",
    "SagaClient",
    "SagaCompensated",
    "SagaCompensationFailed",
    "SagaEffect",
    "SagaFailure",
    "SagaHandle",
    "SagaIdInUseError",
    "SagaNotFoundError",
    "SagaNotRunningError",
    "Service",
    "SignalConflictError",
    "SignalNotExpectedError",
    "Step",
    "StepContext",
    "StepInterceptor",
    "StepNameInUseError",
    "StepRejected",
    "StepsOpenError",
    "SyncAnnouncer",
    "SyncAttachedSaga",
    "SyncOpenSaga",
    "SyncRequireCaller",
    "SyncSagaClient",
    "SyncSagaHandle",
    "SyncStepInterceptor",
    "TooManyStepsError",
    "TryLater",
    "UnauthenticatedError",
    "UnknownFieldError",
    "UnreadableAnswerError",
    "UnreadablePayloadError",
    "UnsupportedRuntimeError",
    "WaitTimeoutError",
    "WiringFault",
    "WrongMessageError",
    "current_step",
    "embedded",
    "embedded_address",
    "embedded_sync",
    "is_one_of",
    "is_set",
    "key_uuid",
    "method",
    "nested",
    "not_",
    "not_none",
]

__version__ = "0.3.0"

HOMES = (
    "errors",
    "_definition.options",
    "keys",
    "results",
    "_connection.credentials",
    "_definition.payloads.value_types",
    "_definition.conditions",
    "_definition.templates",
    "_definition.methods",
    "_definition.functions",
    "_definition.steps",
    "_definition.saga",
    "_client.handle",
    "_client.step_requests",
    "_client.open_saga",
    "_client.client",
    "participant",
    "_client.sync_client",
    "_embedded.api",
)
"""The modules that define the public names, cheapest import first."""

# Hidden from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name in __all__:
            for home in HOMES:
                module = import_module(f"amends.{home}")
                if name in vars(module):
                    globals()[name] = found = vars(module)[name]
                    return found
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name, obj=import_module(__name__))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
