"""What the CLI and the console share about schedules."""

from amends._text.formats import cut, enum_word, shown_key
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError, UsageError
from amends.errors import InvalidRequestError
from amends.v1.operator_service_pb2 import (
    ListSchedulesRequest,
    RunScheduleRequest,
    RunScheduleResponse,
    SchedulePeriod,
    ScheduleStatus,
)
from amends.v1.saga_pb2 import Saga


def key_of(schedule: ScheduleStatus) -> str | None:
    return schedule.key if schedule.HasField("key") else None


def schedule_title(name: str, key: str | None) -> str:
    return cut(name) if key is None else f"{cut(name)} for {cut(shown_key(key), 256)}"


def title_of(schedule: ScheduleStatus) -> str:
    return schedule_title(schedule.name, key_of(schedule))


def period_state(period: SchedulePeriod) -> str:
    """Return the state of the period's saga, or why it has none. With `for_each`, one failed key fails the period."""
    if period.failed_count:
        return "FAILED"
    if period.missed:
        return "MISSED"
    return enum_word(Saga.State.DESCRIPTOR, period.state) if period.state else "QUEUED"


def key_counts(period: SchedulePeriod) -> str:
    """Sum up the keys of a period of `for_each`, as in "1 of 4 failed". Empty for any other period."""
    if not period.key_count:
        return ""
    if period.failed_count:
        return f"{period.failed_count:,} of {period.key_count:,} failed"
    return f"{period.committed_count:,} of {period.key_count:,} committed"


async def find_schedule(api: Connection, name: str, key: str | None) -> ScheduleStatus:
    response = await api.call(api.operator.ListSchedules, ListSchedulesRequest(name=name, key=key))
    if not (name and response.schedules):
        raise no_such_schedule(name, key)
    return response.schedules[0]


def no_such_schedule(name: str, key: str | None) -> CommandError:
    return CommandError(f"There is no schedule {schedule_title(name, key)}.")


async def run_schedule(api: Connection, request: RunScheduleRequest, *labels: str) -> RunScheduleResponse:
    """Send the request. An error in its range names the field by its label, of which `first` has the first."""
    try:
        return await api.call(api.operator.RunSchedule, request)
    except InvalidRequestError as error:
        names = dict(zip(("first", "last"), labels, strict=False))
        if problems := [f"{names[fault.path]}: {fault.description}" for fault in error.fields if fault.path in names]:
            raise UsageError(*problems) from error
        raise
