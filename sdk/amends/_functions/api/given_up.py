"""The exception for a step that was given up, in the histories of release 0.11.0."""

from amends.errors import StepGivenUp, StepRejected

__all__ = ["_StepGivenUpAsRejected"]


class _StepGivenUpAsRejected(StepGivenUp, StepRejected):
    """What release 0.11.0 raised for a step that was given up outside `try_call`. Its histories still replay so.

    Keep this name. A function may have put the error's `repr` into a request, which every replay must repeat.
    """
