"""An error of the SDK reaches its caller from another process, as it must in a process pool or a task queue."""

import pickle
from datetime import timedelta

import grpc
import pytest

from amends import Committed, Compensated, CompensationFailed, Rejected, SagaFailure, TryLater, errors

pytestmark = pytest.mark.unit

FAILURE = SagaFailure("pay", "CARD_DECLINED", "FAILED_PRECONDITION", "no funds")
FIELDS = [errors.FieldFault("input.cents", "must be positive")]
SAMPLES = [
    errors.InvalidRequestError(
        "bad input", reason="INVALID_REQUEST", status_code=grpc.StatusCode.INVALID_ARGUMENT, fields=FIELDS
    ),
    errors.OutputPurgedError(Committed("o-1", None)),
    errors.SignalRefusedError("too long", "TOO_LONG"),
    errors.NoStepResponseError("o-1", "mail", "skipped", "its condition was false"),
    errors.StepRejected(FAILURE),
    errors.SagaCompensated(Compensated("o-1", "CARD_DECLINED", FAILURE, False)),
    errors.SagaCompensationFailed(CompensationFailed("o-1", "CARD_DECLINED", FAILURE, ())),
    # These also derive from a built-in exception.
    errors.ReplyTimeoutError("no answer yet"),
    errors.UnknownFieldError("no such field"),
    errors.WrongMessageError("not an order"),
    Rejected("no funds", reason="CARD_DECLINED", metadata={"card": "visa"}),
    TryLater("busy", timedelta(seconds=3)),
]


@pytest.mark.parametrize("error", SAMPLES, ids=lambda error: type(error).__name__)
def test_an_error_keeps_its_class_text_and_attributes(error):
    loaded = pickle.loads(pickle.dumps(error))  # noqa: S301 - this test wrote it
    assert type(loaded) is type(error)
    assert str(loaded) == str(error)
    assert vars(loaded) == vars(error)
