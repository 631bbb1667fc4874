"""Vendors' libraries."""

from amends._warnings.kinds import Level, WarningKind

UNCLEAR_REJECTION = WarningKind(
    "unclear-rejection",
    Level.NOTICE,
    "amends.participant",
    "rejects= of step {step} does not apply after {cause}. The work may be done, so the outcome is unknown. If you know"
    " that the step did nothing, raise Rejected",
    "`rejects=` matched an exception that [does not prove a refusal](calls.md#exceptions-in-rejects), such as a server"
    " error. The step is retried, and a rollback compensates it. If the exception is a real decline, its saga waits for"
    " those retries in vain.",
)
