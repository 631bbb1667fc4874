"""The catalogue of warnings about a user's program. Logs about outages, and those of the agent adapters, are not in it.

amends may not refuse a program that an earlier release ran, so it answers many mistakes with a warning:

* `entries` declares each `WarningKind`: its code, level, logger, text and the explanation in the reference page.
* Calling a kind with a subject returns a `WarningText`, and `emitting.emit` sends that to a log or a rehearsal.
* `emitting.accept_warnings` records the codes that a team has accepted, and `emit` drops those.
"""
