"""Starts a saga at each tick of a cron expression. Every worker runs the loop, and the saga id drops the repeats."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim

from amends import SagaIdInUseError

log = logging.getLogger("schedule")


async def run_schedule(
    start: Callable[[datetime], Awaitable[object]],
    cron: str,
    *,
    zone: str,
    catch_up: timedelta,
    clock: Callable[[], float] = time.time,
) -> None:
    window_s = catch_up.total_seconds()
    for tick in CronSim(cron, datetime.fromtimestamp(clock() - window_s, ZoneInfo(zone))):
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
