"""Applies the fault injectors of one case and records every call."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from amends.testing._matrix.promises import ObservedCall

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from amends.testing._matrix.faults import Controls, Send, Injector
    from amends.testing._runtime.seam import CallSite, WriteSite
    from amends_coordinator.bootstrap import Answer

T = TypeVar("T")


class Script:
    """Combines the injectors of one case into a `Fault`.

    Args:
        injectors: The injectors, outermost first.
        controls: The actions available to them.

    Attributes:
        calls: Every attempt, in start order.
        incarnation: The number of the current coordinator, from 1.
    """

    def __init__(self, injectors: Sequence[Injector], controls: Controls) -> None:
        self.injectors = tuple(injectors)
        self._controls = controls
        self.calls: list[ObservedCall] = []
        self.incarnation = 1
        self._order = 0

    @property
    def triggered(self) -> bool:
        """Whether every injector has fired."""
        return all(injector.fire_count for injector in self.injectors)

    def lift(self) -> None:
        """Disable all injectors."""
        for injector in self.injectors:
            injector.lifted = True

    async def call(self, site: CallSite, send: Send) -> Answer:
        """Wrap and record a call."""
        seen = ObservedCall(
            step=site.step,
            direction=site.direction,
            key=site.key,
            attempt=site.attempt,
            incarnation=self.incarnation,
            order=self._next(),
        )
        self.calls.append(seen)
        try:
            answer = await self._answer(site, send)
            seen.outcome = str(answer.outcome)
        except asyncio.CancelledError:
            seen.outcome = "UNKNOWN"
            raise
        finally:
            seen.end_order = self._next()
        return answer

    async def write(self, site: WriteSite, commit: Callable[[], Awaitable[T]]) -> T:
        """Wrap a ledger write."""
        for injector in self.injectors:
            await injector.before_write(self._controls, site)
        result = await commit()
        for injector in self.injectors:
            await injector.after_write(self._controls, site)
        return result

    def commit(self, site: CallSite) -> None:
        """In a participant, just before a guard commits."""
        for injector in self.injectors:
            injector.before_commit(site)

    async def _answer(self, site: CallSite, send: Send) -> Answer:
        for injector in reversed(self.injectors):
            send = partial(self._inject, injector, site, send)
        return await send()

    async def _inject(self, injector: Injector, site: CallSite, send: Send) -> Answer:
        answer = await injector.call(self._controls, site, send)
        return await send() if answer is None else answer

    def _next(self) -> int:
        self._order += 1
        return self._order
