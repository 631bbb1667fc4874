"""Python declarations and payloads."""

from amends._warnings.kinds import Level, WarningKind

ATTEMPTS_EXCEED_BUDGET = WarningKind(
    "attempts-exceed-budget",
    Level.NOTICE,
    "amends.definition",
    "{subject} has maximum_attempts={count}, but that many attempts may not fit in the default total_timeout of"
    " {total_s:g} s, which guarantees only {minimum}; set a longer total_timeout",
    "`maximum_attempts` may not fit in the default `total_timeout`. A call stops retrying when either is used up.",
)
SUBCLASS_FIELDS_DROPPED = WarningKind(
    "subclass-fields-dropped",
    Level.REFUSAL,
    "amends.definition",
    "{subclass} would arrive as {declared}, without its own {lost}. Declare the subclass or a union of both classes,"
    " or convert the object to {declared}",
    "A [payload](payloads.md) arrives as its declared class, so a subclass would lose its fields and the methods that"
    " it overrides. Accept it for a subclass whose readers need only the base class, such as a SQLModel table that a"
    " step returns as its public model.",
)
RELATIONSHIP_NOT_SENT = WarningKind(
    "relationship-not-sent",
    Level.REFUSAL,
    "amends.definition",
    "{cls} would arrive without the rows of its relationship {name}. Send a copy such as {cls}(**row.model_dump()),"
    " and send those rows in a field of their own if the reader needs them",
    "A payload carries the columns of a SQLModel row, but not the rows that it refers to, so its reader would find the"
    " relationship empty. Accept it for a relationship that no reader uses.",
)
