"""Runs each example to success and to failure on an in-process coordinator with virtual time."""
# ruff: noqa: T201 - the report is this program's output

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from agent_shop.services import Item
from amends import Committed, Saga
from amends.testing import Rehearsal, run
from control_flow.audit import APPROVED, BOOKINGS, CART, ONE_MACHINE, ORDER, WITH_CAR, Audit, effects
from control_flow.checkout import checkout
from control_flow.provisioning import Machine, provision
from control_flow.trip import Decision, trip


@dataclass
class Scenario:
    """One run. `expected` is "committed", or the reason of the rollback."""

    title: str
    saga: Saga[Any, None]
    input: object
    audit: Audit
    expected: str = "committed"
    signals: Mapping[str, object] = field(default_factory=dict[str, object])

    async def is_consistent(self) -> bool:
        """Run the saga, print its result and audit the services."""
        async with self.audit.world() as world, Rehearsal(world.participants()) as rehearsal:
            handle = await rehearsal.client.start(self.saga, self.input)
            for step, message in self.signals.items():
                await handle.signal(step, message)
            end = await handle.wait()

            if isinstance(end, Committed):
                outcome = "committed"
                text = "committed" + "".join(f", {step} failed" for step in end.failed_steps)
            else:
                outcome = end.reason
                text = f"rolled back, {end.failure}"
            print(f"{self.saga.name}, {self.title}: {text}\n  effects: {effects(end.saga_id) or 'none'}")

            try:
                await world.check(end)
            except AssertionError as error:
                print(f"  inconsistent: {error}")
                return False
            return outcome == self.expected


FLIGHT_ONLY = Audit({"flights": 1, "cents": 40_000})
SCENARIOS = (
    Scenario("two items", checkout, CART, ORDER),
    Scenario("bad address", checkout, replace(CART, email="buyer@example.invalid"), ORDER),
    Scenario("too many cups", checkout, replace(CART, items=[Item("teapot"), Item("cup", 99)]), ORDER, "OUT_OF_STOCK"),
    Scenario("with a car", trip, WITH_CAR, BOOKINGS, signals=APPROVED),
    Scenario("without a car", trip, replace(WITH_CAR, needs_car=False), FLIGHT_ONLY, signals=APPROVED),
    Scenario("declined", trip, WITH_CAR, BOOKINGS, "SIGNAL_REJECTED", {"approval": Decision(approved=False)}),
    Scenario("no decision", trip, WITH_CAR, BOOKINGS, "SIGNAL_TIMED_OUT"),
    Scenario("free zone", provision, Machine("north"), ONE_MACHINE),
    Scenario("full zone", provision, Machine("full"), ONE_MACHINE, "RESPONSE_REJECTED"),
)


def main() -> int:
    inconsistent = sum(not run(scenario.is_consistent) for scenario in SCENARIOS)
    print(f"examples: sagas={len({scenario.saga.name for scenario in SCENARIOS})} inconsistent={inconsistent}")
    return int(inconsistent > 0)


if __name__ == "__main__":
    sys.exit(main())
