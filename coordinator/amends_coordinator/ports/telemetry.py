"""The telemetry port. No method may block, raise or depend on a backend."""

from collections.abc import Sequence
from typing import Protocol

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.ids import Instant, StepName
from amends_coordinator.core.model.saga import Attempt, DeadLetter, Intent, Saga
from amends_coordinator.core.model.states import Direction
from amends_coordinator.ports.ledger import InstanceRow


class Telemetry(Protocol):
    """Receives each engine event once. Saga ids and error texts belong in logs, never in metric labels."""

    records_attempts: bool
    """Whether the engine must call `saga_written` and `attempt_ended`. A saga function always gets the first."""

    def saga_started(self, saga: Saga) -> None:
        """A saga is durable."""
        ...

    def saga_written(self, before: Saga, decision: Decision) -> None:
        """This node wrote a decision on top of `before`. No other node reports that write."""
        ...

    def saga_moved(self, saga: Saga) -> None:
        """A saga's state changed; it may have ended."""
        ...

    def intent_moved(self, saga: Saga, intent: Intent) -> None:
        """An intent was announced or its state changed."""
        ...

    def attempt_ended(self, saga: Saga, intent: Intent, attempt: Attempt, ended_time: Instant) -> None:
        """This node wrote the end of an attempt. `intent` and `attempt` are the stored rows."""
        ...

    def dead_letter_opened(self, saga: Saga, letter: DeadLetter) -> None:
        """An operator is needed."""
        ...

    def call_not_sent(self, saga: Saga, step: StepName, direction: Direction, answer: AttemptResult) -> None:
        """An attempt could not be sent. This is called on every attempt, so adapters must limit their log rate."""
        ...

    def late_answer(self, saga: Saga) -> None:
        """An answer to a closed attempt was dropped."""
        ...

    def signal_ignored(self, saga: Saga, step: StepName) -> None:
        """A wait's `until` ignored a signal, whether or not the wait still counts them."""
        ...

    def executor_failed(self, saga_id: str, error: BaseException) -> None:
        """An executor raised an exception and will be restarted. The name is that of its metric and its log event."""
        ...

    def request_refused(self, method: str, reason: str) -> None:
        """An API call failed. `method` is a served "package.Service/Method", `reason` a lower-case `ErrorReason`."""
        ...

    def saga_unreadable(self, saga_id: str, error: BaseException) -> None:
        """A saga's rows are corrupt. It is skipped until they are repaired."""
        ...

    def ledger_unavailable(self, error: BaseException) -> None:
        """A sweep could not reach the ledger. This is called for every failed sweep."""
        ...

    def sagas_purged(self, count: int) -> None:
        """Retention purged `count` sagas since the last report."""
        ...

    def sagas_deleted(self, count: int) -> None:
        """Retention deleted `count` purged sagas since the last report."""
        ...

    def retention_failed(self, error: BaseException) -> None:
        """Retention raised an unexpected error and will retry."""
        ...

    def participant_announced(self, instance: InstanceRow, services: Sequence[str]) -> None:
        """An instance registered, renewed its lease, or was loaded at startup."""
        ...

    def participant_unreadable(self, participant: str, error: BaseException) -> None:
        """A participant's row is corrupt. It is ignored until it registers again."""
        ...

    def periods_missed(self, schedule: str, saga_ids: Sequence[str], *, has_key: bool) -> None:
        """A function's schedule, or that of one of its keys, gave up these periods, oldest first."""
        ...

    def schedule_failed(self, schedule_id: str, error: BaseException) -> None:
        """A schedule's row is corrupt, or its saga did not start. The id is empty if a whole pass failed."""
        ...

    def participant_left(self, participant: str, instance_id: str) -> None:
        """An instance deregistered. An expired lease is not reported."""
        ...
