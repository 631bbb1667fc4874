"""The coordinator's OpenTelemetry instruments.

Counters count durable changes, so they match the ledger unless a process is killed. Label values come from definitions
and participants, never from sagas or errors, and their number is bounded.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from opentelemetry.metrics import CallbackOptions, Meter, Observation

from amends_coordinator.core.client_driven import IDLE_TIMEOUT
from amends_coordinator.core.explanations.given_up import FAULTS, FUNCTION_GAVE_UP_CODE
from amends_coordinator.core.functions.signals import untaken_signals
from amends_coordinator.core.locks import LOCK_TIMED_OUT
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.saga import BENIGN_OUTCOMES, Attempt, Intent, Saga
from amends_coordinator.core.model.states import DeadLetterReason, Direction, Outcome, SagaState
from amends_coordinator.core.repairs import TIMED_OUT
from amends_coordinator.ports.clock import Clock
from amends_coordinator.ports.ledger import Measures
from amends_coordinator.ports.ledger.function_failures import FailingSaga
from amends_coordinator.ports.ledger.holds import Hold, HoldScope
from amends_coordinator.ports.participants import TotalLoad
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.aggregation import LocalAggregates, Record
from amends_coordinator.telemetry.runs import run_change

LABEL_VALUE_LIMIT = 1_000

OTHER = "other"
MICROS = 1e6

CALL_BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
SAGA_BOUNDS_S = (*CALL_BOUNDS_S[2:], 30.0, 60.0, 300.0, 900.0, 3600.0, 86400.0)
BATCH_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0)
BATCH_SIZES = (1, 2, 4, 8, 16, 32, 64, 128, 256)

OUTCOMES = {
    SagaState.COMMITTED: "committed",
    SagaState.COMPENSATED: "compensated",
    SagaState.COMPENSATION_FAILED: "compensation_failed",
}
"""A repaired saga is counted twice: as compensation_failed and as compensated."""

TIMEOUT_REASONS = {TIMED_OUT: "saga_timeout", IDLE_TIMEOUT: "idle_timeout", LOCK_TIMED_OUT: "lock_timeout"}
CALL_FAILED = "call_failed"


class Label:
    """Bounds the cardinality of one label."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def is_new(self, value: str) -> bool:
        """Return whether `of` would add the value."""
        return value not in self._known and len(self._known) < LABEL_VALUE_LIMIT

    def of(self, value: str) -> str:
        """Return the value, or "other" once the limit is reached."""
        if value in self._known:
            return value
        if len(self._known) >= LABEL_VALUE_LIMIT:
            return OTHER
        self._known.add(value)
        return value


class Metrics:
    """All instruments of one coordinator process."""

    def __init__(self, meter: Meter, gauges: Gauges, local: LocalAggregates) -> None:
        self._definitions = Label()
        self._methods = Label()
        self._run_reasons = Label()
        self._schedules = Label()
        counter = meter.create_counter

        def histogram(name: str, unit: str, description: str, bounds: tuple[float, ...]) -> Record:
            record = meter.create_histogram(name, unit, description, explicit_bucket_boundaries_advisory=bounds).record
            return local.wrap(name, record, bounds)

        def saga_counter(name: str, description: str) -> Record:
            add = counter(name, "{saga}", description).add
            return local.wrap(name, add)

        self._started = saga_counter(names.METRIC_STARTED, "Sagas started.")
        self._ended = saga_counter(names.METRIC_ENDED, "Sagas that reached an outcome.")
        self._unproven = counter(names.METRIC_UNPROVEN, "{saga}", "Sagas whose outcome rests on an assumption.")
        self._given_up = counter(names.METRIC_GIVEN_UP, "{saga}", "Sagas rolled back by a timeout or a failing call.")
        self._run_failed = counter(names.METRIC_RUN_FAILED, "{run}", "Failed runs of saga functions.")
        self._signal_lost = counter(names.METRIC_SIGNAL_LOST, "{saga}", "Sagas that lost an acknowledged signal.")
        self._untaken = counter(names.METRIC_SIGNAL_UNTAKEN, "{signal}", "Signals that ended functions did not take.")
        self._duration = histogram(names.METRIC_DURATION, "s", "Time from a saga's start to its end.", SAGA_BOUNDS_S)
        self._compensation = histogram(
            names.METRIC_COMPENSATION_DURATION, "s", "Time from a saga's failure to COMPENSATED.", SAGA_BOUNDS_S
        )
        self._opened = counter(names.METRIC_DEAD_LETTER_OPENED, "{dead_letter}", "Dead letters opened.")
        self._key_missed = counter(names.METRIC_SCHEDULE_KEY_MISSED, "{period}", "Periods that keys have given up.")
        self._call = histogram(names.METRIC_CALL_DURATION, "s", "Duration of one attempt of a call.", CALL_BOUNDS_S)
        self.late_answers = counter(
            names.METRIC_LATE_ANSWER, "{answer}", "Responses dropped because the call was closed."
        )
        self._api_errors = counter(names.METRIC_API_ERRORS, "{request}", "API requests that failed.")
        self.executor_failures = counter(
            names.METRIC_EXECUTOR_FAILED, "{failure}", "Internal errors while running a saga."
        )
        self.failed_sweeps = counter(
            names.METRIC_LEDGER_UNAVAILABLE, "{pass}", "Sweeps that could not reach the ledger."
        )
        self.times_fenced = counter(names.METRIC_FENCED, "{node}", "Times this process was fenced from the ledger.")
        self.fenced_peers = counter(names.METRIC_PEER_FENCED, "{node}", "Dead or silent nodes that this one fenced.")
        self._batch_size = histogram(names.METRIC_BATCH_SIZE, "{decision}", "Decisions per transaction.", BATCH_SIZES)
        self._batch_duration = histogram(
            names.METRIC_BATCH_DURATION, "s", "Duration of a ledger transaction, with commit.", BATCH_BOUNDS_S
        )

        for alerted in (
            self.late_answers,
            self.executor_failures,
            self.failed_sweeps,
            self.times_fenced,
            self.fenced_peers,
        ):
            alerted.add(0)  # an alert on increase misses a series that starts at 1
        for reason in DeadLetterReason:
            self.letters_opened(reason, 0)
        _observe(meter, gauges)

    def saga_started(self, saga: Saga) -> None:
        self._started(1, {names.LABEL_DEFINITION: self._definition(saga)})

    def saga_moved(self, saga: Saga) -> None:
        outcome = OUTCOMES.get(saga.state)
        if outcome is None:
            return

        definition = self._definition(saga)
        labels = {names.LABEL_DEFINITION: definition, names.LABEL_OUTCOME: outcome}
        self._ended(1, labels)
        if not saga.state.ended:
            return

        ended_time = saga.updated_time if saga.ended_time is None else saga.ended_time
        # Histograms drop negative values, which occur if the clock is set back.
        self._duration(max(0, ended_time - saga.created_time) / MICROS, labels)
        if saga.unproven:
            self._unproven.add(1, {names.LABEL_DEFINITION: definition})
        if saga.signal_lost:
            self._signal_lost.add(1, {names.LABEL_DEFINITION: definition})
        if untaken := untaken_signals(saga):
            self._untaken.add(len(untaken), {names.LABEL_DEFINITION: definition})
        if saga.state is SagaState.COMPENSATED and saga.failure is not None:
            spent_s = max(0, ended_time - saga.failure.time) / MICROS
            self._compensation(spent_s, {names.LABEL_DEFINITION: definition})
            if reason := _give_up_reason(saga):
                self._given_up.add(1, {names.LABEL_DEFINITION: definition, names.LABEL_REASON: reason})

    def function_written(self, before: Saga, saga: Saga) -> None:
        """Count a launch when its run begins. The run's first request often comes before the launch's answer."""
        run = run_change(before, saga)
        if run and run.has_begun:
            self.attempt_ended(run.launch, run.attempt, saga.updated_time)
        if run and run.has_failed:
            reason = self._run_reasons.of(run.attempt.reason.lower())
            self._run_failed.add(1, {names.LABEL_DEFINITION: self._definition(saga), names.LABEL_REASON: reason})

    def _definition(self, saga: Saga) -> str:
        """Return the saga's label. Its rare events start at 0, so that Prometheus sees the reset after a restart."""
        name = saga.plan.name
        if self._definitions.is_new(name):
            self._unproven.add(0, {names.LABEL_DEFINITION: name})
            if saga.plan.is_function:
                self._signal_lost.add(0, {names.LABEL_DEFINITION: name})
                self._untaken.add(0, {names.LABEL_DEFINITION: name})
            for reason in (*TIMEOUT_REASONS.values(), CALL_FAILED):
                self._given_up.add(0, {names.LABEL_DEFINITION: name, names.LABEL_REASON: reason})
        return self._definitions.of(name)

    def letters_opened(self, reason: DeadLetterReason, count: int) -> None:
        self._opened.add(count, {names.LABEL_REASON: reason.value.lower()})

    def key_periods_missed(self, schedule: str, count: int) -> None:
        self._key_missed.add(count, {names.LABEL_SCHEDULE: self._schedules.of(schedule)})

    def attempt_ended(self, intent: Intent, attempt: Attempt, ended_us: int) -> None:
        outcome = Outcome.UNKNOWN if attempt.outcome is None else attempt.outcome
        labels = {
            names.LABEL_METHOD: self._methods.of(intent.method),
            names.LABEL_DIRECTION: intent.direction.lower(),
            names.LABEL_OUTCOME: BENIGN_OUTCOMES.get(attempt.reason) or outcome.lower(),
        }
        self._call(max(0, ended_us - attempt.start_time) / MICROS, labels)

    def request_refused(self, method: str, reason: str) -> None:
        """Count an API error. Our protos bound both labels."""
        self._api_errors.add(1, {names.LABEL_METHOD: method, names.LABEL_REASON: reason})

    def batch_written(self, decision_count: int, duration_s: float) -> None:
        """Record a group commit. Called in the ledger's thread."""
        self._batch_size(decision_count, {})
        self._batch_duration(duration_s, {})


def _give_up_reason(saga: Saga) -> str:
    """Classify a rollback. It is empty if someone decided it, as by a rejection, an abort or a withheld signal."""
    if (failure := saga.failure) is None:
        return ""
    if failure.step is None and failure.status_code == FUNCTION_GAVE_UP_CODE:
        return CALL_FAILED
    if failure.step is None:
        is_refusal = failure.reason == LOCK_TIMED_OUT and not saga.plan.lock_timeout_us  # the definition asks for it
        return "" if is_refusal else TIMEOUT_REASONS.get(failure.reason, "")
    action = saga.intent(failure.step, Direction.ACTION)
    if action is None or action.by_client:
        return ""
    failed = not action.attempts or action.attempts[-1].outcome in FAULTS or failure.reason == "POLL_TIMED_OUT"
    return CALL_FAILED if failed else ""


def _observe(meter: Meter, gauges: Gauges) -> None:
    def gauge(name: str, unit: str, description: str, label: str, read: Callable[[], Mapping[str, float]]) -> None:
        def observe(_: CallbackOptions) -> Iterable[Observation]:
            return [Observation(value, {label: key} if label else {}) for key, value in read().items()]

        meter.create_observable_gauge(name, [observe], unit, description)

    state = names.LABEL_STATE
    participant = names.LABEL_PARTICIPANT
    gauge(names.METRIC_RUNNING, "{saga}", "Unfinished sagas.", state, gauges.running)
    gauge(names.METRIC_QUEUED, "{saga}", "Sagas that only wait for a slot.", names.LABEL_METHOD, gauges.queued_sagas)
    gauge(names.METRIC_STOPPED, "{saga}", "Failed sagas that wait for a retry.", "", gauges.stopped_sagas)
    gauge(names.METRIC_DEAD_LETTER_OPEN, "{dead_letter}", "Open dead letters.", "", gauges.open_dead_letters)
    gauge(names.METRIC_IN_FLIGHT, "{call}", "Calls in flight.", participant, gauges.in_flight)
    gauge(names.METRIC_QUEUE, "{call}", "Calls that wait for a slot in this node's memory.", participant, gauges.queued)
    size = "A `total_concurrency`, once this node has used it. Every node reports the whole limit."
    meter.create_observable_gauge(names.METRIC_TOTAL_LIMIT, [gauges.total_limits], "{call}", size)
    held = "This node's slots in a `total_concurrency`. Add up the nodes."
    meter.create_observable_gauge(names.METRIC_TOTAL_USED, [gauges.total_used], "{call}", held)
    gauge(names.METRIC_HOLD_OLDEST_AGE, "s", "Age of the oldest hold, or 0.", names.LABEL_SCOPE, gauges.oldest_holds)
    waited = "Age of the oldest saga that waits for its locks, or 0."
    gauge(names.METRIC_LOCK_WAIT_OLDEST_AGE, "s", waited, names.LABEL_LOCK, gauges.oldest_lock_waits)
    missed = "A schedule's recent periods without a saga, and its keys that wait for a worker or a release."
    gauge(names.METRIC_SCHEDULE_MISSED, "{period}", missed, names.LABEL_SCHEDULE, gauges.missed_periods)
    failed = "Most runs that one saga of a function has failed in a row, or 0."
    meter.create_observable_gauge(names.METRIC_RUN_CONSECUTIVE_FAILURES, [gauges.failed_runs], "{run}", failed)
    used = "Share of the validity period that the node's TLS certificate has spent, or 0."
    gauge(names.METRIC_CERTIFICATE_USED, "{lifetime}", used, "", lambda: {"": gauges.certificate_lifetime_used})

    gauge(names.METRIC_LAST_PASS_AGE, "s", "Time since the last sweep ended.", "", gauges.last_pass_age)
    gauge(
        names.METRIC_START_TIME, "s", "Unix time at which this process started.", "", lambda: {"": gauges.start_time_s}
    )

    def age(name: str, description: str, since: Callable[[Measures], Instant | None]) -> None:
        gauge(name, "s", description, "", lambda: gauges.age(since))

    age(
        names.METRIC_STALLED_OLDEST_AGE,
        "Longest stall of a retried call or a queue, or 0.",
        lambda measures: measures.oldest_stalled_time,
    )
    age(
        names.METRIC_DEAD_LETTER_OLDEST_AGE,
        "Age of the oldest open dead letter, or 0.",
        lambda measures: measures.oldest_open_time,
    )
    age(
        names.METRIC_KEPT_SIGNAL_OLDEST_AGE,
        "Age of the oldest signal that was sent to a key and that no saga has stored, or 0.",
        lambda measures: measures.oldest_kept_time,
    )
    age(
        names.METRIC_COMPENSATING_OLDEST_AGE,
        "Age of the oldest active rollback, or 0.",
        lambda measures: measures.oldest_compensating_time,
    )
    age(
        names.METRIC_DUE_LAG,
        "Delay of the most overdue unclaimed saga, or 0. Queued sagas do not count.",
        lambda measures: measures.oldest_due_time,
    )


def _total_labels(load: TotalLoad) -> dict[str, str]:
    return {names.LABEL_PARTICIPANT: load.participant, names.LABEL_LIMIT: load.name}


class Gauges:
    """Holds the latest gauge inputs, so that collecting metrics never waits for the database.

    Fields are replaced whole on the event loop and read in the collector's thread. Each reader returns values by label
    ("" for no label), or nothing before the first measurement.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.start_time_s = clock.now() / MICROS
        self.certificate_lifetime_used = 0.0
        self._measures: Measures | None = None
        self._holds: Sequence[Hold] = ()
        self._function_labels = Label()
        self._failed_run_counts: Mapping[tuple[str, str], int] = {}
        self._missed_counts: Mapping[str, int] = {}
        self._lock_names = Label()
        self._lock_wait_times: Mapping[str, Instant | None] = {}
        self._last_pass: Callable[[], Instant | None] = lambda: None
        self._loads: Callable[[], Iterable[tuple[str, int, int]]] = lambda: ()
        self._total_loads: Callable[[], Iterable[TotalLoad]] = lambda: ()

    def watch(
        self,
        *,
        clock: Clock,
        last_pass: Callable[[], Instant | None],
        loads: Callable[[], Iterable[tuple[str, int, int]]],
        total_loads: Callable[[], Iterable[TotalLoad]],
    ) -> None:
        """Switch to a new incarnation. `loads` yields each participant with its calls in flight and queued."""
        self._clock = clock
        self._measures = None
        self._last_pass = last_pass
        self._loads = loads
        self._total_loads = total_loads

    def measured(self, measures: Measures | None, holds: Sequence[Hold] = ()) -> None:
        if measures is not None:
            self._lock_wait_times = self._by_lock_label(measures.oldest_lock_wait_times)
        self._measures = measures
        self._holds = holds

    def _by_lock_label(self, wait_times: Mapping[str, Instant]) -> Mapping[str, Instant | None]:
        """Keep the labels whose waits have ended. An alert would use the last value of a series that vanishes."""
        oldest: dict[str, Instant | None] = dict.fromkeys(self._lock_wait_times)
        for name, time in wait_times.items():
            label = self._lock_names.of(name)
            oldest[label] = min(time, oldest.get(label) or time)
        return oldest

    def functions_measured(self, sagas: Iterable[FailingSaga]) -> None:
        """A function that works again keeps its labels, as in `_by_lock_label`."""
        bounded = self._function_labels.of
        counts = dict.fromkeys(self._failed_run_counts, 0)
        for saga in sagas:
            labels = (bounded(saga.definition_name), bounded(saga.failure.reason.lower()))
            counts[labels] = max(saga.failure.run_count, counts.get(labels, 0))
        self._failed_run_counts = counts

    def schedules_measured(self, missed_counts: dict[str, int]) -> None:
        """A removed schedule keeps its label, as in `_by_lock_label`."""
        self._missed_counts = dict.fromkeys(self._missed_counts, 0) | missed_counts

    def missed_periods(self) -> Mapping[str, float]:
        return {} if self._measures is None else self._missed_counts

    def failed_runs(self, _: CallbackOptions) -> Iterable[Observation]:
        if self._measures is None:
            return []
        return [
            Observation(count, {names.LABEL_DEFINITION: definition, names.LABEL_REASON: reason})
            for (definition, reason), count in self._failed_run_counts.items()
        ]

    def running(self) -> Mapping[str, float]:
        measures = self._measures
        if measures is None:
            return {}
        return {state.value.lower(): count for state, count in measures.unfinished.items()}

    def queued_sagas(self) -> Mapping[str, float]:
        counts = Counter[str]()
        if self._measures is not None:
            for queue, count in self._measures.queued.items():
                counts[queue.method] += count
        return counts

    def stopped_sagas(self) -> Mapping[str, float]:
        return {} if self._measures is None else {"": self._measures.stopped_count}

    def open_dead_letters(self) -> Mapping[str, float]:
        measures = self._measures
        return {} if measures is None else {"": measures.open_dead_letter_count}

    def oldest_holds(self) -> Mapping[str, float]:
        if self._measures is None:
            return {}
        oldest = {hold.key.scope: hold.created_time for hold in reversed(self._holds)}
        return {scope.lower(): self._age_s(oldest.get(scope)) for scope in HoldScope}

    def oldest_lock_waits(self) -> Mapping[str, float]:
        if self._measures is None:
            return {}
        return {label: self._age_s(time) for label, time in self._lock_wait_times.items()}

    def age(self, since: Callable[[Measures], Instant | None]) -> Mapping[str, float]:
        measures = self._measures
        return {} if measures is None else {"": self._age_s(since(measures))}

    def last_pass_age(self) -> Mapping[str, float]:
        last = self._last_pass()
        return {} if last is None else {"": self._age_s(last)}

    def in_flight(self) -> Mapping[str, float]:
        return {name: in_flight for name, in_flight, _ in self._loads()}

    def queued(self) -> Mapping[str, float]:
        return {name: waiting for name, _, waiting in self._loads()}

    def total_limits(self, _: CallbackOptions) -> Iterable[Observation]:
        return [Observation(load.size, _total_labels(load)) for load in self._total_loads()]

    def total_used(self, _: CallbackOptions) -> Iterable[Observation]:
        return [Observation(load.used_count, _total_labels(load)) for load in self._total_loads()]

    def _age_s(self, since: Instant | None) -> float:
        return 0.0 if since is None else max(0, self._clock.now() - since) / MICROS
