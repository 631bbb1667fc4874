"""The catalogue of warnings about a user's program. Logs about outages, and those of the agent adapters, are not in it.

A warning is no fix for a wrong result, a loss of data or a leak. Make such a program right, or refuse it before the
damage, even if an earlier release ran it. Add a warning only for cost, delay or style.

* `entries` declares each `WarningKind`: its code, level, logger, text and the explanation in the reference page.
* Calling a kind with a subject returns a `WarningText`, and `emitting.emit` sends that to a log or a rehearsal.
* `emitting.accept_warnings` records the codes that a team has accepted, and `emit` drops those.
"""
