"""Python declarations and payloads."""

from amends._shared.catalogue.kinds import Level, WarningKind

ATTEMPTS_EXCEED_BUDGET = WarningKind(
    "attempts-exceed-budget",
    Level.NOTICE,
    "amends.definition",
    "{subject} has maximum_attempts={count}, but that many attempts may not fit in the default total_timeout of"
    " {total_s:g} s, which guarantees only {minimum}; set a longer total_timeout",
    "A call stops retrying when its attempts or its `total_timeout` are used up, whichever comes first.",
)
