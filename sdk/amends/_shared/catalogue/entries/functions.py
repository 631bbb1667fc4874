"""Saga functions."""

from amends._shared.catalogue.kinds import Level, WarningKind

STATUS_CUT = WarningKind(
    "status-cut",
    Level.NOTICE,
    "amends.function",
    "set_status() has cut a text at {limit} bytes. Shorten it, or pass a dataclass",
    "Clients see only the start of the text. A typed status holds 1,024 bytes, and is never cut.",
)

STATUS_UNREADABLE = WarningKind(
    "status-unreadable",
    Level.NOTICE,
    "amends.client",
    "a status or a step's report does not fit {subject}, so it reads as None. Give each new field a default",
    "The saga has published another class, or another version of this one. The warning is harmless during a deploy.",
)
