"""The caller of the RPC that the current task serves."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass

from amends_coordinator.auth.limits import Limits, Usage
from amends_coordinator.auth.principals import Principal, Role


@dataclass(frozen=True, slots=True, kw_only=True)
class Caller:
    """What servicers need to know about an admitted call.

    Attributes:
        principal: None if authentication is off.
        masked: Responses must hide `debug_redact` fields.
        awaits_results: The RPC returns results to the program that runs a saga, as opposed to inspecting it.
    """

    usage: Usage
    principal: Principal | None = None
    masked: bool = False
    awaits_results: bool = False

    def receives_results_of(self, definition: str) -> bool:
        """Return whether the response may hold a saga's unmasked results, because the caller may start that saga."""
        if self.principal is None or not self.masked:
            return True
        may_start = Role.OPERATOR in self.principal.roles or self.principal.is_granted("definitions", definition)
        return self.awaits_results and may_start


_UNRESTRICTED = Caller(usage=Usage(Limits()))
current_caller: ContextVar[Caller] = ContextVar("amends_caller", default=_UNRESTRICTED)
