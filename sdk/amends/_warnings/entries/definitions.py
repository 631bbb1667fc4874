"""Saga definitions.

`amends check` finds these in a declared saga. The steps of a saga function or a client-driven saga exist only at run
time, so the coordinator logs their warnings to `amends.api`, as the event `check the declaration of a step`.
"""

from amends._warnings.kinds import Level, WarningKind

UNDECLARED_GUARANTEE = WarningKind(
    "undeclared-guarantee",
    Level.NOTICE,
    "amends.api",
    "{method} declares no guarantee, so it is not sent again after an attempt that may have run; declare"
    " GUARANTEE_KEY if it has one effect per idempotency key, and otherwise GUARANTEE_NONE",
    "After a timeout or a crash, the coordinator looks such an action up, compensates it or parks it, and it parks such"
    " a compensation. Declare the guarantee in the method's option `(amends.v1.step)`, or as the step's `guarantee=`.",
)
PIVOT_WITHOUT_LOOKUP = WarningKind(
    "pivot-without-lookup",
    Level.MISTAKE,
    "amends.api",
    "{method} has neither a barrier nor a lookup, so an operator must resolve an unknown outcome; give it one of them",
    "The coordinator cannot find out whether this pivot has happened. If it calls an API, give it a lookup, which is"
    " `@step.lookup` in Python. If it changes your database, serve it with the barrier: `@service.transaction`, or"
    " `GUARANTEE_BARRIER` in a proto. In a saga function or a client-driven saga, a pivot written in Python gets this"
    " warning only if it declares a guarantee or an idempotency window.",
)
COMPENSATION_NEEDS_RESPONSE = WarningKind(
    "compensation-needs-response",
    Level.MISTAKE,
    "amends.api",
    "if {method} does not respond, an operator must resolve it: the compensation needs its response;"
    " bind a request field or saga.action_key_uuid instead, set by_key, or use the barrier",
    "The compensation reads the action's response. After a lost reply, nothing tells it what to undo, so the saga"
    " opens a dead letter.",
)
SHORT_IDEMPOTENCY_WINDOW = WarningKind(
    "short-idempotency-window",
    Level.MISTAKE,
    "amends.api",
    "{method} forgets a key after {window}, but {need}; keep keys for longer, or shorten that time",
    "The `idempotency_window` is shorter than the call's retries, or than the saga's timeout if the compensation finds"
    " the action by its key. The coordinator repeats no call after the window. It also parks a later compensation"
    " that has no response of the action to go by. Accept the warning if the compensation finds its work by that"
    " response or by its parameters.",
)
LONG_LOCK = WarningKind(
    "long-lock",
    Level.MISTAKE,
    "",
    "the saga holds its locks through the sleep {sleep}, which may last over a day;"
    " move the locks and the steps that need them into a child saga",
    "The saga holds its locks through a sleep that may last over a day, and other sagas wait for them. A saga whose"
    " `lock_timeout` is zero gets no warning, because it turns them away. `amends check --long-lock-ok SAGA` also"
    " accepts this warning.",
)
ALWAYS_FAILS = WarningKind(
    "always-fails",
    Level.MISTAKE,
    "",
    "this fails whenever a saga reaches it: {error}",
    "The coordinator would refuse a request, a sleep or a child that the definition builds from literals. For the"
    " [size limits](limits.md), `amends check` reads `AMENDS_PAYLOAD_LIMIT_BYTES` and `AMENDS_SAGA_LIMIT_BYTES`, as a"
    " coordinator does.",
)
LARGE_DEFINITION = WarningKind(
    "large-definition",
    Level.MISTAKE,
    "",
    "it has {size_bytes} bytes, and a request may have {limit_bytes}; raise AMENDS_PAYLOAD_LIMIT_BYTES",
    "The definition and its descriptors are too large to register. Give `amends check` the same"
    " `AMENDS_PAYLOAD_LIMIT_BYTES` as the coordinator.",
)
UNBUILT_CHILD_INPUT = WarningKind(
    "unbuilt-child-input",
    Level.NOTICE,
    "",
    "{problem}",
    "No service is known to construct a child's input class, so the child could never start. Declare the child with"
    " `built_by=`. `amends definition apply` warns of this and registers the saga, but for `amends check` it is an"
    " error, which you cannot accept.",
)
CHANGED_LOCKS = WarningKind(
    "changed-locks",
    Level.MISTAKE,
    "",
    "compared with version {version} of {subject}, this one {change}."
    " A saga ignores the locks that its own version lacks, so sagas of the two versions may overlap",
    "The saga's locks differ from those of the version that it replaces, or of one with unfinished sagas. `amends"
    " check --against` finds this. If an overlap would do harm, let the older sagas end before you start new ones.",
)
CHANGED_WAIT = WarningKind(
    "changed-wait",
    Level.MISTAKE,
    "",
    "compared with version {version} of {subject}, this one {change}."
    " A running saga may refuse or misread a new sender's signal."
    ' Keep the old sender\'s code for each saga whose definition_version is "{version}"',
    "A running saga keeps its version, so it needs the old signals until it has ended. If old and new code overlap,"
    " deploy a sender that serves both before the new definition. [Changed waits](code-changes.md#changed-waits) lists"
    " the differences that `amends check --against` finds.",
)
