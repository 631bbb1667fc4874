"""Tells the coordinator which waits a run has, and fetches the outcome of the first that ends."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from amends._functions.runs.coordinator import POLL_PAUSE_S, STEP_WAIT_S, Coordinator, HandOverError
from amends._functions.runs.history import History
from amends._functions.runs.steps import AskedWait
from amends._protocol.saga_functions import signal_of
from amends.v1.saga_service_pb2 import Suspension


class Waits:
    """The waits of one run. It adds their outcomes to the history.

    Attributes:
        asked: The waits that may still be open, oldest first.
        listed: What the coordinator has been sent since the function's last outcome, if anything.
        saga_timeout: The timeout that the saga started with, which may differ from the code's. Zero if it is unknown.
        too_long: The latest wait that is at least as long as that timeout, with its length, until it is sent. A
            signal could end its wait in time, so that counts only in a rehearsal, and only if it has a `timeout`.
        is_rehearsed: Whether the run belongs to a rehearsal.
    """

    def __init__(
        self, coordinator: Coordinator, history: History, changed: asyncio.Event, on_error: Callable[[Exception], None]
    ) -> None:
        self.asked: list[AskedWait] = []
        self.listed: Suspension | None = None
        self.saga_timeout = timedelta()
        self.too_long: tuple[AskedWait, timedelta] | None = None
        self.is_rehearsed = False
        self._coordinator = coordinator
        self._history = history
        self._changed = changed
        self._on_error = on_error
        self._poller: asyncio.Task[None] | None = None

    def add(self, step: AskedWait, now: datetime) -> None:
        self.asked.append(step)
        wait = step.wait
        length = wait.end_time.ToDatetime(UTC) - now if wait.HasField("end_time") else wait.timeout.ToTimedelta()
        is_long = self.saga_timeout and length >= self.saga_timeout
        if is_long and (not signal_of(step.name) or (self.is_rehearsed and wait.HasField("timeout"))):
            self.too_long = step, length

    def suspension(self, outcome_count: int) -> Suspension:
        """Describe the open waits."""
        self.asked = [step for step in self.asked if not step.outcome.done()]
        return Suspension(outcome_count=outcome_count, waits=[step.wait for step in self.asked])

    async def send(self, suspension: Suspension) -> None:
        """Begin the open waits, and drop all others."""
        self.reset()
        self.listed = suspension
        self.too_long = None
        await self._fetch(suspension, 0)

    def poll(self) -> None:
        """Fetch the next outcome in the background, until `reset`."""
        if self.listed is not None and self._poller is None:
            self._poller = asyncio.Task(self._poll(self.listed.outcome_count), name="poll the waits of a saga function")

    def reset(self) -> None:
        """Forget the list, which is valid only until the next outcome."""
        if self._poller is not None:
            self._poller.cancel()
        self._poller = None
        self.listed = None

    async def _poll(self, outcome_count: int) -> None:
        try:
            while self._coordinator.has_live_waits:
                await self._fetch(Suspension(outcome_count=outcome_count), STEP_WAIT_S)
                await asyncio.sleep(POLL_PAUSE_S)
        except Exception as error:  # noqa: BLE001 - `Run.drive` raises it
            self._on_error(error)

    async def _fetch(self, suspension: Suspension, wait_s: float) -> None:
        outcome = await self._coordinator.listen(suspension, wait_s)
        if outcome is None:
            return
        # A task has come back from a thread and cancelled this wait, just as the coordinator gave it a signal. This run
        # can no longer deliver that signal. The next run finds it in the history, and delivers it in time.
        if not any(step.name == outcome.name and not step.outcome.done() for step in self.asked):
            raise HandOverError
        self._history.add(outcome)
        self._changed.set()
