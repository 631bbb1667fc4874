"""Accepted codes."""

from amends._warnings.kinds import Level, WarningKind

UNKNOWN_WARNING_CODE = WarningKind(
    "unknown-warning-code",
    Level.NOTICE,
    "amends",
    "no warning has the code {subject!r}, so accepting it has no effect. {advice}",
    "`accept_warnings` or `AMENDS_ACCEPT_WARNINGS` names a code that this release does not have. Correct its spelling,"
    " and separate codes with commas. The process goes on, so that an older release can share a setting with a"
    " newer one.",
)
