"""Starts a saga at each tick of a cron expression. Every worker runs the loop, and the saga id drops the repeats."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

from cronsim import CronSim

from amends import SagaIdInUseError

log = logging.getLogger("schedule")


def ticks(cron: str, zone: str, after_s: float) -> Iterator[datetime]:
    # CronSim adjusts for clock changes only in an expression of five fields, so the seconds are added separately.
    fields = cron.split()
    seconds_field = fields.pop(0) if len(fields) == 6 else "0"
    begin = datetime.fromtimestamp(after_s - 60, ZoneInfo(zone))
    seconds = {tick.second for tick in islice(CronSim(f"{seconds_field} * * * * *", begin), 60)}

    for minute in CronSim(" ".join(fields), begin):
        for second in sorted(seconds):
            if minute.timestamp() + second > after_s:
                yield minute.replace(second=second)


async def run_schedule(
    start: Callable[[datetime], Awaitable[object]],
    cron: str,
    *,
    zone: str,
    catch_up: timedelta,
    clock: Callable[[], float] = time.time,
) -> None:
    """Call `start` at each tick. If it raises, retry it for `catch_up`, and for at least a minute."""
    window_s = max(catch_up.total_seconds(), 60)  # Even a punctual worker wakes up a little late.
    for tick in ticks(cron, zone, clock() - catch_up.total_seconds()):
        # Timestamps stay right when the clocks change. Short sleeps notice a suspended machine.
        while (left_s := tick.timestamp() - clock()) > 0:
            await asyncio.sleep(min(left_s, 60))

        while clock() - tick.timestamp() <= window_s:
            try:
                await start(tick)
                break
            except SagaIdInUseError:  # Another release has started it with another input.
                break
            except Exception:
                log.exception("the tick %s has not started yet", tick)
                await asyncio.sleep(5)
        else:
            log.error("this worker has skipped the tick %s", tick)
