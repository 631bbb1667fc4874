"""Saga functions."""

from amends._shared.catalogue.kinds import Level, WarningKind

DROPPED_CALL = WarningKind(
    "dropped-call",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} never ran a call. Calling {names} only describes a call: to run it, pass it to"
    " saga.call(name, ...) or saga.pivot(name, ...)",
    "The function created a call, such as `charge(payment)`, and passed it to no step. If it chooses among several"
    " calls, choose first, and create only the one that will run.",
)
IGNORED_REJECTION = WarningKind(
    "ignored-rejection",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} went on after one of its tasks raised Rejected with the reason {name}. Cancel a"
    " saga with abort(). After gather(), test each result with isinstance(result, BaseException). To go on"
    " deliberately, catch Rejected inside the task",
    "The function returned or passed its point of no return, although one of its tasks had asked for a rollback. A"
    " listener cannot stop a pivot that has begun, and `Rejected` in a result of `gather()` stops nothing by itself.",
)
UNREAD_FAILURE = WarningKind(
    "unread-failure",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} passed its point of no return without reading the failure of step {name!r}. Await"
    " its task before the pivot or the return",
    "A step failed in a task that nothing awaited, so the saga commits without that step. To go on deliberately,"
    " catch `StepFailed` inside the task. A `try_call` may be read after the pivot.",
)
UNREAD_EFFECT = WarningKind(
    "unread-effect",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} never read the outcome of step {name!r}, which took effect. Await its task,"
    " compensate the step, or use gather(..., return_exceptions=True)",
    "The saga commits with an effect that its function does not know of. See [abandoned"
    " steps](replay.md#abandoned-steps).",
)
CANCELLED_EFFECT = WarningKind(
    "cancelled-effect",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} cancelled step {name!r}, which still took effect. If the effect may stay, use"
    " retriable() or call(..., compensation=False)",
    "The function cancelled a step after its call was sent, so the step still took effect. To fall back to another"
    " provider, use `try_call()` with `retry=` instead of a race.",
)
WITHDRAWN_CALL = WarningKind(
    "withdrawn-call",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} cancelled {steps} which was withdrawn and will never run. If it must run, await it"
    " or, after the pivot, use retriable()",
    "The function cancelled a `call` that has `compensation=False` or follows the point of no return. A `TaskGroup`"
    " does that to its other tasks when one fails. For a fallback, use `try_call()` with `retry=` instead of a race."
    " For a reminder, use `call(..., compensation=False)` in a savepoint.",
)
INTERRUPTING_WAIT = WarningKind(
    "interrupting-wait",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} was past its point of no return when the earlier wait {name!r} {detail}. Cancel it"
    " when the pivot returns, or pass past_pivot=True",
    "A wait from before the point of no return ended after it. For example, an order has 30 minutes to be paid, and"
    " the customer pays in the last one. The timer ends during a later step, and the function takes the paid order for"
    " an expired one. If a wait should race the later steps, use `sleep()` or `wait_for()` with `past_pivot=True`.",
)
OVERTAKEN_WAIT = WarningKind(
    "overtaken-wait",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} began a call although its wait {name!r} was over. Cancel the wait when the pivot"
    " returns, or pass past_pivot=True",
    "A wait from before the point of no return does not interrupt the calls after it, unless it has `past_pivot=True`.",
)
SHARED_STEP_NAME = WarningKind(
    "shared-step-name",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} called compensate({name!r}), which undoes every step of that name, and there are"
    " several. To undo only one, put its steps in saga.savepoint(). To undo them all, pass every=True",
    "`compensate()` got a name that several steps share, as those of a loop or a `gather()` do. A savepoint around"
    " each item lets the function undo that item alone.",
)
SAVEPOINT_NOT_ENTERED = WarningKind(
    "savepoint-not-entered",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} compensated a savepoint that it never entered, which does not undo step {name!r}."
    " Put the step inside its `with` or `async with` block",
    "The function compensated a savepoint that it had only created. A savepoint covers only the steps inside its"
    " block.",
)
HALF_OF_STEP_LIMIT = WarningKind(
    "half-of-step-limit",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} has used half of a saga's {limit:,} steps at step {name!r}. A saga that reaches the"
    " limit can take no other step, even after a fix. Divide the work among child sagas, or poll inside one step",
    "The function has used half of a saga's [limit](limits.md), to which each step, wait and compensation counts. A"
    " polling loop is the usual cause: [poll inside one step](../guides/function-waits.md#poll-inside-one-step)"
    " instead.",
)
DROPPED_QUESTION = WarningKind(
    "dropped-question",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} received the question {name!r} and never answered it, so its sender waits until the"
    " saga ends. Take it with saga.receive(), and call saga.reply() or saga.refuse() on every path",
    "The function received a question and never answered it. The sender gets `NoReplyError` only when the saga ends"
    " or begins to roll back.",
)
UNREAD_EVENT_VALUE = WarningKind(
    "unread-event-value",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} tested the event of signal {name!r} and never read its value. An event is true even"
    " if its value is False, so test `event.value`. To detect only a timeout, write `event is None`",
    "`if await saga.receive(approved):` takes a refusal for an approval, because it tests the event and not the value"
    " inside it.",
)
COMPARED_EVENT = WarningKind(
    "compared-event",
    Level.NOTICE,
    "amends.participant",
    "the saga function {function} compared the event of signal {name!r} with a value, which it never equals. Compare"
    " `event.value` instead",
    'An event equals only its `Signal` and the name of that signal. So `if event != "reject":` approves every answer.',
)
FALSE_RESULT_COMPENSATED = WarningKind(
    "false-result-compensated",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} rolled back after step {name!r} returned False. That counts as a success, so its"
    " compensation runs. If the step did nothing, raise Rejected in it",
    "A step returned `False`, and the function rolled back. The `compensation=` of the call cannot see that result,"
    " so it may undo work that was never done.",
)
ASYNCIO_TIMER = WarningKind(
    "asyncio-timer",
    Level.MISTAKE,
    "amends.participant",
    "the saga function {function} ran an asyncio timer, such as asyncio.timeout(), while it awaited step {name!r}."
    " Such a timer starts again in each run, so it may never fire. Pass timeout= to the step, or race it with"
    " saga.sleep()",
    "The function used one of asyncio's timers. The coordinator knows nothing of them, so they do not survive the end"
    " of a run. Most are found only on virtual time.",
)
TASK_OUTLIVES_RUN = WarningKind(
    "task-outlives-run",
    Level.NOTICE,
    "amends.participant",
    "{task} goes on after its run has ended: let CancelledError propagate",
    "A worker cancels the tasks of a function when its run ends. A task that keeps catching `CancelledError` stays in"
    " memory.",
)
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
