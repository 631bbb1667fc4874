"""Plays one trip: its client, and operators who retry it through any node."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from amends._client.retries import retry_request
from amends.errors import (
    CoordinatorUnavailableError,
    PastPointOfNoReturnError,
    RetryRefusedError,
    SagaNotRunningError,
    SignalNotExpectedError,
)
from amends.v1 import operator_service_pb2 as pb
from tests.support.generated.actors import AUDIT, ENDED
from tests.support.generated.retries.service import APPROVAL, BOOKINGS, SHAPES, STEPS, WRONG, Approval, Item, Trip

FLAWS = ("", "refusal", "refusal", "bug", "bug", WRONG, WRONG, "decline")
POLL_S = 0.3
COUNTS = ("sagas", "committed", "stops", "rewinds", "new_inputs", "refusals", "aborts_in_undo", "expired")


class Journey:
    """One saga, and what its client and its operators were told.

    Attributes:
        trip: The input, with every correction that was acknowledged.
        repeated: For each step, how many acknowledged retries said that they would repeat it.
        end: The outcome, or the error that stopped an actor.
    """

    def __init__(self, host, agency, saga_id, seed):
        self._host = host
        self._agency = agency
        self._random = random.Random(f"{seed} {saga_id}")
        self.saga_id = saga_id
        self.shape = self._random.choice(SHAPES)
        self.trip = Trip(Item(), Item(), Item(), Item())
        self.flawed_step = self._random.choice((*BOOKINGS, "pay"))
        self.flaw = self._random.choice(FLAWS)
        setattr(self.trip, self.flawed_step, Item(WRONG) if self.flaw == WRONG else Item(flaw=self.flaw))

        self.is_aborted = False
        self.repeated = Counter()
        self.counts = Counter(sagas=1)
        self.end = None
        self._group = None
        self._saga = agency.sagas[self.shape]
        self._aborts = self._random.random() < 0.3
        self._is_neglected = self.shape.is_brief and self._random.random() < 0.3
        self._rewinds_late = self._random.random() < 0.4
        self._whims_left = self._random.choice((0, 1, 2))

    async def play(self):
        try:
            handle = await _until_answered(self._host.client.start, self._saga, self.trip, saga_id=self.saga_id)
            async with asyncio.TaskGroup() as self._group:
                self._group.create_task(self._approve())
                await self._attend(handle)
            self.end = await _until_answered(handle.wait)
        except Exception as error:  # noqa: BLE001 - the oracle reports it
            self.end = error

    async def _approve(self):
        await asyncio.sleep(self._random.uniform(0, 3))
        signal, options = (APPROVAL, {"event_id": "yes"}) if self.shape.is_function else (APPROVAL.name, {})
        with suppress(SagaNotRunningError, SignalNotExpectedError):  # The saga rolls back.
            await _until_answered(self._host.client.signal, self.saga_id, signal, Approval(), **options)

    async def _attend(self, handle):
        while (saga := await _until_answered(handle.get)).state not in ENDED:
            letters = [letter for letter in saga.dead_letters if not letter.HasField("close_time")]
            for letter in letters:
                if letter.reason != letter.REASON_FAILED:
                    self._cure()
                    request = pb.RetryDeadLetterRequest(dead_letter_id=letter.dead_letter_id, **AUDIT)
                    await self._host.command("RetryDeadLetter", request)

            if self._aborts and self._random.random() < 0.1:
                self._abort_soon(handle)
            elif saga.stopped and not self._is_neglected:
                self.counts["stops"] += 1
                await self._repair(handle, saga)
            elif self._rewinds_late and any(intent.step == "ship" for intent in saga.intents):
                self._rewinds_late = False
                await self._rewind(handle, saga)
            elif self._whims_left and self._random.random() < 0.4:
                self._whims_left -= 1
                await self._rewind(handle, saga)
            await asyncio.sleep(self._random.uniform(0, POLL_S))

    def _abort_soon(self, handle, *, is_undoing=False):
        """An abort waits for an open pivot, which may need the operator first."""

        async def abort():
            with suppress(PastPointOfNoReturnError):
                await _until_answered(handle.abort, "generated")
                self.is_aborted = True
                self.counts["aborts_in_undo"] += is_undoing

        self._aborts = False
        self._group.create_task(abort())

    def _cure(self):
        if self.flaw in ("refusal", "bug"):
            with self._agency.database.account(self.saga_id, self.flawed_step) as account:
                account.add("cure")

    async def _repair(self, handle, saga):
        """Remove the flaw, and go on from the failed step or from an earlier one."""
        self._cure()
        from_steps = [self._begun_step(saga)] if self._random.random() < 0.3 else []

        trip = self.trip
        has_met_flaw = any(letter.step == self.flawed_step for letter in saga.dead_letters)
        if getattr(trip, self.flawed_step).value == WRONG and has_met_flaw:
            from_steps.append(self.flawed_step)
            trip = replace(trip, **{self.flawed_step: Item("corrected")})
        await self._retry(handle, trip, from_steps=from_steps, redeliver=True)

    async def _rewind(self, handle, saga):
        """Retry a saga in any state, also from its pivot. The coordinator must refuse what is not safe."""
        step = self._begun_step(saga)
        options = {
            "from_steps": [step] if self._random.random() < 0.8 else [],
            "redeliver": self._random.random() < 0.7,
            "forced": self._random.random() < 0.5,
            "restart_timeout": self._random.random() < 0.5,
        }

        trip = self.trip
        if options["from_steps"] and step in BOOKINGS and self._random.random() < 0.5:
            trip = replace(trip, **{step: replace(getattr(trip, step), value=f"changed-{self._whims_left}")})
        await self._retry(handle, trip, **options)

    def _begun_step(self, saga):
        begun = [step for step in STEPS if any(intent.step == step for intent in saga.intents)]
        return self._random.choice(begun or STEPS[:1])

    async def _retry(self, handle, trip, **options):
        """Make a dry run. Then send one request through two nodes at once, and once more for what it has done."""
        reason = AUDIT["reason"]
        options["corrected"] = None if trip == self.trip else self._saga(trip)
        await self._host.command("RetrySaga", retry_request(self.saga_id, reason, validate_only=True, **options))

        options |= {"request_id": f"{self._random.getrandbits(64):x}", "validate_only": False}
        request = retry_request(self.saga_id, reason, **options)
        request.claimed_actor = AUDIT["claimed_actor"]
        request.failed_calls_only = self._random.random() < 0.5

        async def send_by_handle():
            with suppress(RetryRefusedError, SagaNotRunningError):
                return await _until_answered(handle.retry, reason, **options)

        replies = await asyncio.gather(self._host.command("RetrySaga", request), send_by_handle())
        if not any(isinstance(reply, pb.RetrySagaResponse) for reply in replies):
            self.counts["refusals"] += 1
            return

        response = await _until_answered(self._host.client.retry, self.saga_id, reason, **options)
        assert response.already_applied, f"the repeat of a retry has got {response}"

        self.counts["new_inputs"] += trip != self.trip
        self.counts["rewinds"] += bool(response.undone_steps)
        self.repeated.update(response.repeated_steps)
        self.trip = trip
        if response.undone_steps and self._aborts:
            self._abort_soon(handle, is_undoing=True)


async def _until_answered(send, *arguments, **options):
    while True:
        with suppress(CoordinatorUnavailableError):
            return await send(*arguments, **options)
