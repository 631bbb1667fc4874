"""Fails a handler that returns, although a refusal has ended one of its tasks or threads. See `step_tasks`."""

from amends._steps.context import StepContext
from amends._steps.errors.exception_summaries import origin_text
from amends._steps.refusals import Rejected, StepMistakeError


def check_refusals(step: StepContext | None) -> None:
    """Raise `StepMistakeError` for a refusal that was not dismissed. Only a rejection makes a retry pointless."""
    if step is None or step.state.tasks is None:
        return
    for refusal in step.state.tasks.refusals():
        if not refusal.is_dismissed:
            mistake = StepMistakeError(
                f"the handler returned, although {type(refusal).__name__}{origin_text(refusal)} had ended one of "
                "its tasks or threads. It is no Exception, so test results for BaseException, and raise it. To go "
                "on without that work, call its dismiss()"
            )
            mistake.forbids_retry = isinstance(refusal, Rejected)
            raise mistake
