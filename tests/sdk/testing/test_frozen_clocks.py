"""Sagas under freezegun and time-machine. Each case has its own process, because both replace the process's clock."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import dataclasses, datetime, sys
import freezegun, time_machine
import amends, amends.testing

@dataclasses.dataclass
class Year:
    number: int

calendar = amends.Service("frozen.Calendar")

@calendar.step
def today(request: Year) -> Year:
    return Year(datetime.datetime.now().year)

saga = amends.Saga("ask", input=Year, output=Year)
saga.output(Year)(number=saga.pivot("today", today(saga.input)).response.number)
freeze = {"freezegun": freezegun.freeze_time, "time-machine": time_machine.travel}[sys.argv[1]]

async def rehearse():
    async with amends.testing.Rehearsal({"calendar": [calendar]}) as rehearsal:
        return await rehearsal.run(saga, Year(0))

with freeze("2020-06-01"):
    print(amends.testing.run(rehearse).output)

with amends.embedded_sync("sqlite:///sagas.db", services=[calendar]) as client, freeze("2020-06-01"):
    try:
        client.run(saga, Year(0))
    except amends.UnsupportedRuntimeError as error:
        print(error)
"""


@pytest.mark.parametrize("library", ["freezegun", "time-machine"])
def test_rehearsal_works_and_real_client_names_the_library(library, tmp_path):
    (tmp_path / "app.py").write_text(PROGRAM)
    command = [sys.executable, "app.py", library]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rehearsed, refused = done.stdout.splitlines()
    assert rehearsed == "Year(number=2020)"
    assert refused.startswith(f"{library} has replaced the clock")
