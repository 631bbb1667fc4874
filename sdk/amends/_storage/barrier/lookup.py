"""Reports the outcome of an action that ran in the barrier's transaction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from google.protobuf.message import DecodeError, Message

from amends._definition.payloads import codec_of, message_class
from amends._storage.barrier import claims
from amends._storage.barrier.claims import GuardedCall
from amends._storage.barrier.errors import BarrierUseError
from amends._storage.barrier.guards import GuardedWork
from amends._storage.barrier.store import Store
from amends.participant._guards import Answer, Verdict
from amends.participant.context import Direction
from amends.participant.errors import Rejected


def guarded_lookup(name: str, response: type[object]) -> Callable[[GuardedCall], GuardedWork]:
    """Check the response class, and return the work to open. `name` is the public function."""
    if not (hasattr(response, "FromString") or codec_of(response)):
        raise BarrierUseError(f"{name} needs the action's response class, got {response!r}")
    return partial(_GuardedLookup, response=message_class(response))


class _GuardedLookup(GuardedWork):
    def __init__(self, call: GuardedCall, response: type[Message]) -> None:
        super().__init__(call)
        self._response = response

    def _claim(self, store: Store) -> tuple[Verdict | None, bool]:
        step = self.call.step
        if step.direction is not Direction.LOOKUP:
            raise BarrierUseError(
                f"{store.lookup_name} was called in a step's {step.direction}: use {store.transaction_name}"
            )
        claim = claims.claim(store, self.call)
        verdict, must_commit = claims.prepare_reply(store, claim, self.call)
        assert verdict is not None, "a lookup has no block to run"
        if isinstance(verdict, Answer):
            try:
                self._response.FromString(verdict.response)
            except DecodeError as error:
                raise BarrierUseError(
                    f"the stored response of step {step.step} does not parse as {self._response.DESCRIPTOR.full_name}: "
                    f"pass the action's response class to {store.lookup_name}"
                ) from error
        return verdict, must_commit

    def finish(self, store: Store, response: bytes, abort_reason: bytes | None) -> Verdict:
        raise BarrierUseError(f"{store.lookup_name} failed, but the handler returned: let the exception propagate")

    def record(self, store: Store, refusal: Rejected) -> Verdict:
        return self.call.reject(refusal, sealed=refusal.sealed)
