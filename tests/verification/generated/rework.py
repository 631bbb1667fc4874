"""Runs the saga functions of `tests.support.generated.long_steps.functions` under faults, with an operator."""

import asyncio
from collections import Counter

from amends import Committed
from amends._payloads import to_message
from amends.v1 import operator_service_pb2 as pb
from amends.v1 import saga_pb2
from tests.support.generated.actors import AUDIT, ENDED, send_command, summary_of
from tests.support.generated.evidence import Outcome
from tests.support.generated.functions.actors import LAUNCH
from tests.support.generated.long_steps.functions import WORKER, Job, judge_rework, provision
from tests.support.generated.participants import Receipt
from tests.support.generated.shrink import encode
from tests.verification.generated.network import Network
from tests.verification.generated.simulation import Simulation, simulate

RETRY_COUNT = 3
"""The operator asks for this many retries of a call, and then resolves it."""


def simulate_rework(scenario, *, trace=False):
    return simulate(scenario, trace=trace, kind=ReworkSimulation)


class ReworkNetwork(Network):
    def _fault_of(self, site):
        return "" if site.step in (LAUNCH, "pay") else super()._fault_of(site)


class ReworkSimulation(Simulation):
    network_type = ReworkNetwork
    workers = (("worker", [WORKER]),)
    judge = staticmethod(judge_rework)

    async def _inject(self, host, incident, evidences):
        await super()._inject(host, incident, evidences)
        if incident.kind == "kill_worker":
            await self._rehearsal.restart("worker")

    @staticmethod
    async def _play(host, evidence):
        handle = await host.client.start(provision, Job(encode(evidence.saga)), saga_id=evidence.saga_id)
        async with asyncio.TaskGroup() as group:
            for command in evidence.saga.commands:
                group.create_task(send_command(host, evidence, command))
            await _attend(host, evidence)

        end = await handle.wait()
        if isinstance(end, Committed):
            evidence.outcomes.append(Outcome("COMMITTED", host.now(), end.unproven, end.output.names))
        evidence.finished = True


async def _attend(host, evidence):
    """Settle the dead letters of a saga and its children, until the saga has ended."""
    retry_counts = Counter()
    while True:
        await asyncio.sleep(3)
        saga = await host.client.get(evidence.saga_id)
        evidence.summary = summary_of(host, saga)
        if saga.state in ENDED:
            return

        child_ids = [intent.child_saga_id for intent in saga.intents if intent.child_saga_id and intent.attempts]
        children = [await host.client.get(saga_id) for saga_id in child_ids if _has_called(host, saga, saga_id)]
        letters = [letter for member in (saga, *children) for letter in member.dead_letters]
        for letter in letters:
            if not letter.HasField("close_time"):
                await _settle(host, evidence, letter, retry_counts)


def _has_called(host, saga, child_id):
    return child_id in host.databases["left"].ids_below(saga.saga_id)


async def _settle(host, evidence, letter, retry_counts):
    call = (letter.step, letter.direction)
    if retry_counts[call] < RETRY_COUNT or letter.step == LAUNCH:
        request = pb.RetryDeadLetterRequest(dead_letter_id=letter.dead_letter_id, **AUDIT)
        await host.command("RetryDeadLetter", request)
        retry_counts[call] += 1
        return

    request = pb.ResolveDeadLetterRequest(
        dead_letter_id=letter.dead_letter_id, resolution=saga_pb2.RESOLUTION_HAPPENED, **AUDIT
    )
    if any(step.child and step.name == letter.step for step in evidence.saga.steps):
        request.resolution = saga_pb2.RESOLUTION_DID_NOT_HAPPEN
    elif letter.direction == saga_pb2.DIRECTION_ACTION:
        request.response.Pack(to_message(Receipt, Receipt(), "the response"))
    evidence.accepted.add(f"resolve:{letter.step}")
    await host.command("ResolveDeadLetter", request)
