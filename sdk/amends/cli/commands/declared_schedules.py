"""Lists the schedules that services declare, with their next ticks, for `amends check`."""

import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TypedDict

from amends._protocol.schedules import Cron
from amends._steps.services import ServedService, saga_functions_of

TICK_COUNT = 3
"""Enough to show the distance between ticks, which is what a wrong expression changes."""


class DeclaredSchedule(TypedDict):
    """A schedule in the JSON report."""

    name: str
    cron: str
    zone: str
    next_ticks: list[str]


def declared_schedules(services: Iterable[ServedService]) -> list[DeclaredSchedule]:
    """Return the schedules by name. Raises `DefinitionError` if two services use a schedule's name."""
    owners = {function.launch.service for function in saga_functions_of(services)}
    crons = {name: Cron(name, each.cron, each.zone) for owner in owners for name, each in owner.schedules.items()}
    return [
        {
            "name": name,
            "cron": cron.expression,
            "zone": cron.zone,
            "next_ticks": [tick.isoformat(timespec="minutes") for tick in _next_ticks(cron)],
        }
        for name, cron in sorted(crons.items())
    ]


def schedule_line(schedule: DeclaredSchedule) -> str:
    ticks = ", ".join(f"{datetime.fromisoformat(tick):%a %Y-%m-%d %H:%M}" for tick in schedule["next_ticks"])
    return f"schedule {schedule['name']} ({schedule['cron']}, {schedule['zone']}) next ticks on {ticks}"


def _next_ticks(cron: Cron) -> Iterator[datetime]:
    after_s = time.time()
    for _ in range(TICK_COUNT):
        if period := cron.next_period(after_s):
            after_s = period.due_s
            yield period.tick
