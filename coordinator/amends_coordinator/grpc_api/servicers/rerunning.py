"""Handles `RerunSaga`, by the rules of `core.reruns`.

A start commits in a batch with others, so the audit entry is written before it. No rerun lacks an entry, but a request
that then fails, or loses to another operator's, leaves one too.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from amends.v1 import operator_service_pb2 as pb
from amends_coordinator.auth.audit import audit_entry
from amends_coordinator.core import reruns
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.definitions.versions.stored_inputs import carried_input
from amends_coordinator.grpc_api.errors import NodeTooOldError
from amends_coordinator.grpc_api.known_definitions import older_nodes
from amends_coordinator.ports.engine import StartRequest

if TYPE_CHECKING:
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.grpc_api.dependencies import ApiDependencies
    from amends_coordinator.ports.engine import Actor
    from amends_coordinator.ports.ledger import StoredSaga


class RerunHandler:
    """Starts the rerun of a saga, or finds the one that it has."""

    def __init__(self, dependencies: ApiDependencies) -> None:
        self._runner = dependencies.runner
        self._ledger = dependencies.ledger
        self._definitions = dependencies.definitions
        self._clock = dependencies.clock

    async def rerun(self, stored: StoredSaga, actor: Actor, *, validate_only: bool) -> pb.RerunSagaResponse:
        """Safe to cancel and to repeat. An existing rerun is returned even if a new one would now be refused."""
        original = stored.saga
        rerun_id = reruns.rerun_id(original)
        existing = await self._ledger.load_steps(rerun_id, ())
        if existing is not None:
            return _response(original, existing.saga, started=False)
        request = await self._checked_start(stored)
        if validate_only:
            return pb.RerunSagaResponse(rerun_saga_id=rerun_id, started=True)
        entry = audit_entry("RerunSaga", actor.actor, self._clock.now(), rerun_saga_id=rerun_id)
        entry = replace(entry, saga_id=original.id, claimed_actor=actor.claimed_actor, reason=actor.reason)
        await self._ledger.put_audit(entry)
        result = await self._runner.start(request)
        return _response(original, result.stored.saga, started=result.started)

    async def _checked_start(self, stored: StoredSaga) -> StartRequest:
        original = stored.saga
        if problem := reruns.saga_problem(original, is_purged=stored.purged is not None):
            raise reruns.refusal(original, problem)
        original_definition = await self._definitions.get(original.plan.name, original.plan.version)
        default = await self._definitions.get(original.plan.name, "")
        original_plans = self._definitions.plans(original_definition)
        if problem := reruns.family_problem(original_plans + self._definitions.plans(default)):
            raise reruns.refusal(original, problem)
        if any(plan.on_compensated for plan in original_plans):
            await self._check_descendants(original)
        if node_ids := await older_nodes(self._ledger):
            raise NodeTooOldError("a rerun needs", node_ids)
        writer = self._definitions.compiled(original_definition)
        reader = self._definitions.compiled(default)
        try:
            request = StartRequest(
                saga_id=reruns.rerun_id(original),
                definition=default,
                input=carried_input(original.input, writer=writer, reader=reader),
                labels=original.labels,
                metadata=original.metadata,
                original=reruns.link_to(original),
            )
            reader.chosen_participants(request.input)
            self._runner.check_start(request)
        except PayloadError as error:
            problem = f"the default version {default.version} of {default.name} cannot take its input: {error}"
            raise reruns.refusal(original, problem) from error
        return request

    async def _check_descendants(self, original: Saga) -> None:
        """A parent ends without waiting for its children's `on_compensated` steps, or for its own detached ones."""
        child_ids = [call.child_id for call in original.intents if call.child_id]
        while child_ids:
            stored = await self._ledger.load_outline(child_ids.pop())
            if stored is None:  # its input was refused
                continue
            child = stored.saga
            if child.attention_required or not child.finished:
                raise reruns.refusal(original, f"its descendant {child.id} has unfinished work")
            child_ids += [call.child_id for call in child.intents if call.child_id]


def _response(original: Saga, rerun: Saga, *, started: bool) -> pb.RerunSagaResponse:
    if not reruns.is_rerun_of(rerun, original):
        raise reruns.refusal(original, f"an unrelated saga has the id {rerun.id}")
    return pb.RerunSagaResponse(rerun_saga_id=rerun.id, started=started)
