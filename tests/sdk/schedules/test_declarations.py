"""What a `Schedule` accepts, and what is refused at import, at a server's start and by `amends check`."""

import json
import re
from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from typer.testing import CliRunner

from amends import DefinitionError, ParticipantServer, RunningSaga, Schedule, Service, method
from amends._protocol.schedules import Cron
from amends.cli.app import app
from amends.v1.saga_service_pb2 import ListSagasRequest, ListSagasResponse
from amends.v1.saga_service_pb2_grpc import SagaServiceServicer

HOUR = timedelta(hours=1)
NIGHTLY = Schedule("30 2 * * *", zone="UTC")

JOBS = """
from datetime import timedelta

from amends import RunningSaga, Schedule, Service

billing = Service("billing.Jobs")
shop = Service("shop.Jobs")


@billing.saga(timeout=timedelta(hours=1), schedule=Schedule({cron!r}, zone="Asia/Tokyo"))
async def cleanup(saga: RunningSaga) -> None: ...


@shop.saga(name={name!r}, timeout=timedelta(hours=1), schedule=Schedule("@daily", zone="UTC"))
async def sweep(saga: RunningSaga) -> None: ...
"""


def jobs(team, schedule=NIGHTLY):
    service = Service(f"{team}.Jobs")

    @service.saga(timeout=HOUR, schedule=schedule)
    async def cleanup(saga: RunningSaga) -> None: ...

    return service


@pytest.mark.parametrize(
    ("cron", "zone", "registered"),
    [
        ("@hourly", "UTC", ("0 * * * *", "UTC")),
        ("@daily", UTC, ("0 0 * * *", "UTC")),
        ("@weekly", ZoneInfo("Europe/Berlin"), ("0 0 * * 0", "Europe/Berlin")),
        ("@YEARLY", "UTC", ("0 0 1 1 *", "UTC")),
        ("*/60 */24 * * MON#1", "UTC", ("*/60 */24 * * MON#1", "UTC")),
    ],
)
def test_shorthands_and_zone_objects_are_registered_as_plain_text(cron, zone, registered):
    options = jobs("plain", Schedule(cron, zone)).schedules["cleanup"]

    assert (options.cron, options.zone) == registered


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"cron": "0 2 * *"}, "five fields"),
        ({"cron": "0 0 2 * * *"}, "five fields"),
        ({"cron": "@reboot"}, "or one of @hourly"),
        ({"cron": "61 * * * *"}, "invalid cron expression"),
        ({"cron": "0 0 31 2 *"}, "invalid cron expression"),
        ({"cron": "0 0 */31 2 1#5"}, "never ticks"),
        ({"zone": "Europe/Berlim"}, "unknown time zone"),
        ({"zone": "Europe"}, "unknown time zone"),
        ({"zone": ""}, "unknown time zone"),
        ({"zone": timezone(HOUR, "CET")}, "unknown time zone"),
        ({"catch_up": 5}, "catch_up"),
        ({"overlap": None}, "overlap must be a bool"),
        ({"for_each": list}, "for_each"),
    ],
)
def test_wrong_schedule_raises_at_import(arguments, message):
    with pytest.raises(DefinitionError, match=message):
        Schedule(**{"cron": "0 2 * * *", "zone": "UTC", **arguments})


@pytest.mark.parametrize(
    "cron", ["0 9 1-7 * MON", "*/90 * * * *", "0 */48 * * *", "0 0 */45 * *", "0 0 1 */24 *", "0 0 * * */14"]
)
def test_misleading_expression_is_refused_with_a_spelling_that_works(cron):
    with pytest.raises(DefinitionError) as refusal:
        Schedule(cron, "UTC")

    given, *advised = re.findall(r"'([0-9*@][^']*)'", str(refusal.value))
    assert given == cron
    assert [Schedule(expression, "UTC") for expression in advised]


@pytest.mark.parametrize("cron", ["0 9 1-7 * MON", "*/90 * * * *"])
def test_stored_expression_that_is_now_refused_still_ticks(cron):
    assert Cron("report", cron, "UTC").next_period(0)


def test_successor_must_say_what_becomes_of_the_schedule():
    service = jobs("successor")

    async def cleanup_v2(saga: RunningSaga) -> None: ...

    with pytest.raises(DefinitionError, match="pass schedule=None"):
        service.saga(timeout=HOUR, name="cleanup")(cleanup_v2)
    assert list(service.schedules) == ["cleanup"]


@pytest.mark.parametrize("second_schedule", [NIGHTLY, None])
async def test_server_refuses_a_saga_that_takes_the_name_of_the_schedule_of_another_service(second_schedule):
    server = ParticipantServer("jobs", coordinator="localhost:1")
    server.add(jobs("billing"))
    server.add(jobs("shop", second_schedule))

    with pytest.raises(DefinitionError, match=r"billing\.Jobs has a schedule named 'cleanup'.*another name="):
        await server.start()


def test_wrong_signature_raises_at_import():
    books = Service("schedules.Wrong", barrier=False)

    @books.step(read_only=True)
    def numbers() -> list[int]: ...

    @books.step(read_only=True)
    def names(region: str) -> list[str]: ...

    async def per_tenant(saga: RunningSaga, tenant: str, day: date) -> None: ...
    async def key_last(saga: RunningSaga, day: date, tenant: int) -> None: ...
    async def two_times(saga: RunningSaga, day: date, tick: datetime) -> None: ...

    paged = method(SagaServiceServicer.ListSagas, ListSagasRequest, ListSagasResponse)
    for function, for_each, message in (
        (per_tenant, None, "give tenant a default"),
        (per_tenant, numbers, "for_each=numbers"),
        (per_tenant, names, "for_each=names"),
        (per_tenant, paged, "without pages"),
        (key_last, numbers, "first parameter must be the key"),
        (two_times, None, "only one date or datetime"),
    ):
        schedule = Schedule("0 2 * * *", zone="UTC", for_each=for_each)
        with pytest.raises(DefinitionError, match=message):
            Service("schedules.Other").saga(timeout=HOUR, schedule=schedule)(function)


def check(folder, *options, cron="0 9 * * MON#1", name="sweep"):
    path = folder / "jobs.py"
    path.write_text(JOBS.format(cron=cron, name=name))
    return CliRunner().invoke(app, ["check", str(path), *options])


def test_check_lists_the_schedules_with_their_next_ticks(tmp_path):
    result = check(tmp_path)

    assert result.exit_code == 0
    assert re.search(
        r"schedule cleanup \(0 9 \* \* MON#1, Asia/Tokyo\) next ticks on (Mon \S+ 09:00\W+){3}", result.stdout
    )


def test_check_gives_the_next_ticks_as_json(tmp_path):
    cleanup, sweep = json.loads(check(tmp_path, "--json").stdout)["schedules"]

    first, second, _ = map(datetime.fromisoformat, sweep["next_ticks"])
    assert cleanup["zone"] == "Asia/Tokyo"
    assert second - first == timedelta(days=1)


@pytest.mark.parametrize(
    ("edit", "advice"), [({"name": "cleanup"}, "another name="), ({"cron": "0 9 1-7 * MON"}, "MON#1")]
)
def test_check_fails_on_a_schedule_that_is_refused(tmp_path, edit, advice):
    result = check(tmp_path, **edit)

    assert result.exit_code == 1
    assert advice in result.stdout
