"""Lists the schedules that services declare, with their next ticks, for `amends check`."""

import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TypedDict

from amends._protocol.schedules import Cron
from amends._steps.services import ServedService, saga_functions_of
from amends.v1.schedule_options_pb2 import ScheduleOptions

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
    by_name = {name: options for owner in owners for name, options in owner.schedules.items()}
    return [
        {"name": name, "cron": options.cron, "zone": options.zone, "next_ticks": list(_next_ticks(options))}
        for name, options in sorted(by_name.items())
    ]


def schedule_line(schedule: DeclaredSchedule) -> str:
    ticks = ", ".join(f"{datetime.fromisoformat(tick):%a %Y-%m-%d %H:%M}" for tick in schedule["next_ticks"])
    return f"schedule {schedule['name']} ({schedule['cron']}, {schedule['zone']}) next ticks on {ticks}"


def _next_ticks(options: ScheduleOptions) -> Iterator[str]:
    cron = Cron(options.name, options.cron, options.zone)
    after_s = time.time()
    for _ in range(TICK_COUNT):
        if period := cron.next_period(after_s):
            after_s = period.due_s
            yield period.tick.isoformat(timespec="minutes")
