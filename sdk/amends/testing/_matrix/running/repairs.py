"""Handles the sagas of a case that have stopped for their `repair_timeout`."""

import asyncio
from collections.abc import Sequence

import grpc

from amends.testing._matrix.checks.family import path_in
from amends.testing._matrix.checks.invariants import UNKNOWN
from amends.testing._matrix.injection.faults import Retried
from amends.testing._matrix.running.script import Script
from amends.testing._runtime.rehearsal import Rehearsal
from amends.v1 import saga_pb2
from amends.v1.operator_service_pb2 import RetrySagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub


async def retry_or_let_expire(rehearsal: Rehearsal, script: Script, letters: Sequence[saga_pb2.DeadLetter]) -> None:
    """Retry a saga if the case asks for that. Otherwise wait until the first of the sagas rolls back."""
    for letter in letters:
        if await _retry(rehearsal, script, letter):
            return

    sagas = [await rehearsal.client.get(letter.saga_id) for letter in letters]
    left_s = min(saga.deadline_time.ToSeconds() for saga in sagas) - rehearsal.now.timestamp()
    await asyncio.sleep(max(left_s, 0) + 1)


async def _retry(rehearsal: Rehearsal, script: Script, letter: saga_pb2.DeadLetter) -> bool:
    path = script.path(letter.saga_id)
    for injector in script.injectors:
        step = injector.at.step
        is_cause = step == path + letter.step if letter.step else path_in(step) == path  # A timeout names no step.
        if isinstance(injector, Retried) and is_cause and not injector.fire_count:
            break
    else:
        return False

    if any(not call.is_repeatable and call.outcome == UNKNOWN for call in script.calls):
        return False  # Only a person could tell whether a call with `Guarantee.NONE` may be sent again.
    try:
        dry_run = RetrySagaRequest(saga_id=letter.saga_id, validate_only=True)
        response = await OperatorServiceStub(rehearsal.channel).RetrySaga(dry_run)
    except grpc.aio.AioRpcError as refusal:
        if refusal.code() is not grpc.StatusCode.FAILED_PRECONDITION:
            raise
        return False

    injector.fire_count += 1
    script.rewound.update((letter.saga_id, step) for step in response.repeated_steps)
    script.lift()
    await rehearsal.retry_saga(letter.saga_id)
    return True
