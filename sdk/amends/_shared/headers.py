"""The names of amends' gRPC headers and trailers. docs/reference/participant-protocol.md explains those of a call."""

# From the coordinator to a participant.
KEY = "idempotency-key"
KEY_UUID = "amends-key-uuid"
KEY_AGE = "amends-key-age-ms"
LEDGER = "amends-ledger"
SAGA_ID = "amends-saga-id"
STEP = "amends-step"
KIND = "amends-kind"
DIRECTION = "amends-direction"
ATTEMPT = "amends-attempt"
STEP_TIME = "amends-step-time"
ACTION_KEY = "amends-action-key"
ACTION_KEY_UUID = "amends-action-key-uuid"
ACTION_KEY_AGE = "amends-action-key-age-ms"
ACTION_TARGET = "amends-action-target"
IF_UNRECORDED = "amends-if-unrecorded"
REJECTED_IF = "amends-rejected-if"
REJECTED_CODES = "amends-rejected-codes"
POLL_UNTIL = "amends-poll-until"
REPLAY = "amends-replay"
MARKS = "amends-marks"
CHECKED_FIELDS = "amends-checked-fields"
CALL_STREAM = "amends-call-stream"

CONDITIONAL = "conditional-compensation"
"""The `DIRECTION` of a compensation that must not run if the action's stored response matches `REJECTED_IF`. An older
participant refuses it."""

# Trailers. The coordinator's core imports nothing, so it repeats the first three.
EXECUTED = "amends-executed"
SEALED = "amends-sealed"
ROW_CHECKED = "amends-row-checked"
ABORT = "amends-abort-bin"
EXCEPTION = "amends-exception-bin"
STATUS_DETAILS = "grpc-status-details-bin"

# From a client to the coordinator.
ACTOR = "amends-actor"
REVEAL = "amends-reveal"
MAX_RESPONSE_BYTES = "amends-max-response-bytes"
SMALL_REQUEST = "amends-small-request"
"""Marks a unary request of at most `SMALL_REQUEST_BYTES`, which a coordinator then reads ahead of large ones."""
