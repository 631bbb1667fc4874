"""`amends check` reads modules with saga functions, and `--against` replays their running sagas."""

import asyncio
import json
import os
import runpy
import subprocess
import sys
from datetime import timedelta

import pytest

import amends
from amends_coordinator.auth.principals import create_token
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.security import Site, as_environment
from tests.support.waiting import pause

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SECRET = "4111-1111"
SHOP = """
import asyncio, logging, time
from dataclasses import dataclass, field
from datetime import timedelta
from amends import Guarantee, RunningSaga, Saga, Service, Signal, SyncRunningSaga

@dataclass
class Bill:
    card: str = field(repr=False)
    # more input

@dataclass
class Receipt:
    cents: int

shop = Service("checked.Shop", barrier=False, guarantee=Guarantee.KEY, timeout=timedelta(minutes=5))
OPTIONS = {"timeout": timedelta(days=1), "signals": [Signal("go", Bill)]}

@shop.step
async def reserve(bill: Bill) -> None: ...

@reserve.compensate
async def release(bill: Bill, response: None) -> None: ...

@shop.step
async def charge(bill: Bill) -> None:
    await asyncio.Event().wait()

@shop.saga(**OPTIONS)
async def renew(saga: RunningSaga, bill: Bill) -> Receipt:
    await saga.call("seat", reserve(bill))
    await saga.wait_for("go", Bill)
    await saga.pivot("pay", charge(bill))
    return Receipt(5)
# successor

@shop.saga(**OPTIONS)
def upgrade(saga: SyncRunningSaga, bill: Bill) -> None:
    saga.call("plan", reserve(bill))
    saga.pivot("renewal", renew(bill))

@shop.step
async def apologise(bill: Bill) -> None: ...

renew.on_compensated("sorry", apologise(renew.input))

parent = Saga("parent", input=Bill, output=Receipt)
parent.wait_for("start", Bill)
child = parent.pivot("child", renew(parent.input))
parent.output(Receipt)(cents=child.response.cents)
"""
SEAT = 'await saga.call("seat", reserve(bill))'
PLAN = 'saga.call("plan", reserve(bill))'
SUCCESSOR = {
    "# successor": '@shop.saga(name="renew", **OPTIONS)\n'
    "async def renew_v2(saga: RunningSaga, bill: Bill) -> Receipt: ..."
}
RENEWALS = ("paying", "upgrade~renewal", "waiting")
COMMAND = "import sys, amends.cli, amends.cli.commands.replays as r; r.TIME_LIMIT_S = {}; sys.exit(amends.cli.main())"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    path = tmp_path_factory.mktemp("deployed") / "app.py"
    path.write_text(SHOP)
    return runpy.run_path(str(path), run_name="checked_shop")


async def reach(client, saga_id, step):
    async with asyncio.timeout(30):
        while step not in [intent.step for intent in (await client.get(saga_id)).intents]:
            await pause(0.05)


async def start_sagas(client, shop):
    bill = shop["Bill"](SECRET)
    for saga_id, saga in {"waiting": "renew", "paying": "renew", "upgrade": "upgrade", "parent": "parent"}.items():
        await client.start(shop[saga], bill, saga_id=saga_id)
    await client.signal("paying", "go", bill)
    await reach(client, "upgrade", "renewal")
    await client.handle(shop["upgrade"], "upgrade").child("renewal", timeout=timedelta(seconds=30))
    for saga_id, step in zip(RENEWALS, ("pay", "go-1", "go-1"), strict=True):
        await reach(client, saga_id, step)


@pytest.fixture(scope="module")
def ledger(shop, tmp_path_factory):
    """The ledger of a stopped embedded application."""
    url = f"sqlite:///{tmp_path_factory.mktemp('ledger')}/sagas.db"

    async def fill():
        async with amends.embedded(url, services=[shop["shop"]]) as client:
            await start_sagas(client, shop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AMENDS_STOP_GRACE_S", "0.05")
        asyncio.run(fill())
    return url


@pytest.fixture
def check(tmp_path):
    """Checks edited code in a process of its own, which must exit and must not print a payload."""

    async def run(edits, *options, limit_s=20, flags=(), environment=None):
        source = SHOP
        for old, new in edits.items():
            assert old in source
            source = source.replace(old, new)
        (tmp_path / "checked_shop.py").write_text(source)

        command = [sys.executable, "-c", COMMAND.format(limit_s), *flags, "check", "checked_shop", *options]
        variables = os.environ | (environment or {})
        result = await asyncio.to_thread(
            subprocess.run, command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120
        )
        assert SECRET not in result.stdout + result.stderr
        assert result.stdout, result.stderr
        return result

    return run


@pytest.mark.exhaustive
async def test_compatible_edits_pass_and_the_older_function_must_stay(check, ledger):
    edits = SUCCESSOR | {
        "# more input": 'note: str = ""',
        "cents: int": "cents: int\n    tax: int",
        "cents=child": "tax=0, cents=child",
        "reserve": "hold",
        "@shop.step\nasync def hold": '@shop.step(aliases=["reserve"])\nasync def hold',
        ")\ndef upgrade": ', aliases=["upgrade"])\ndef change_plan',
        '"parent"': '"new_parent"',
        "days=1": "days=2",
    }

    result = await check(edits, "--against", ledger, "--strict")

    assert result.returncode == 0, result.stdout
    assert "cannot read a function" in result.stdout
    assert "Keep the older function renew. Unfinished sagas that need it: 4." in result.stdout
    assert "runs each saga function's own code" in result.stderr
    assert "without a problem: 4 of 4" in result.stderr


@pytest.mark.exhaustive
async def test_a_changed_request_and_an_exception_are_listed_without_payloads(check, ledger):
    edits = {
        "charge(bill)": 'charge(Bill("other"))',
        PLAN: "print(bill.card); logging.error(bill.card); int(bill.card)",
    }
    result = await check(edits, "--against", ledger)
    assert result.returncode == 1
    assert "renew, paying: this code would stop with HISTORY_MISMATCH: step 'pay' has another request" in result.stdout
    assert "than in the history (it differs in card)." in result.stdout
    assert "renew: may not suit its unfinished sagas, version " in result.stdout
    assert "parent: fine, version " in result.stdout
    assert "upgrade: this code would stop with FUNCTION_RAISED: the function raised ValueError in " in result.stdout


@pytest.mark.exhaustive
async def test_the_command_ends_although_functions_spin_and_block(check, ledger):
    edits = {SEAT: "await asyncio.to_thread(time.sleep, 999)", PLAN: "while True: pass"}
    result = await check(edits, "--against", ledger, "--json", limit_s=0.5)
    replays = json.loads(result.stdout)["replays"]
    assert result.returncode == 1
    assert [problem.startswith("not replayed") for problem in replays.values()] == [True] * 4


@pytest.mark.exhaustive
async def test_a_declared_on_compensated_step_needs_its_method(check, ledger):
    report = json.loads((await check({"apologise": "regret"}, "--against", ledger, "--json")).stdout)
    steps = {(finding["definition_name"], finding["step"]) for finding in report["findings"]}
    assert steps == {("renew", "sorry"), ("parent", "child/sorry")}


@pytest.mark.exhaustive
async def test_a_removed_function_and_compensation_are_reported(check, ledger):
    """The pivot of one saga has no outcome, so that saga may still need the compensation."""
    edits = {
        "renew(": "renew_v2(",
        "renew.": "renew_v2.",
        "@reserve.compensate": "",
        PLAN: 'saga.sleep("nap", bill.card)',
    }

    report = json.loads((await check(edits, "--against", ledger, "--json")).stdout)

    assert {(finding["definition_name"], finding["step"], finding["saga_count"]) for finding in report["findings"]} == {
        ("parent", "child/amends_run", 1),
        ("renew", "amends_run", 3),
        ("renew", "checked.Shop/CompensateReserve", 3),
        ("upgrade", "amends_run", 1),
        ("upgrade", "checked.Shop/CompensateReserve", 1),
    }


async def test_new_signal_is_reported_only_for_a_function_that_has_a_successor(check, ledger):
    new_signal = {'Signal("go", Bill)': 'Signal("go", Bill), Signal("stop", Bill)'}
    result = await check(SUCCESSOR | new_signal, "--against", ledger, "--json")

    (finding,) = json.loads(result.stdout)["findings"]
    assert finding["definition_name"] == "renew"
    assert "this code may wait for the new signal stop" in finding["description"]
    assert result.stdout.count("adds the wait stop") == 1  # The successor gets the warning, and upgrade does not.


@pytest.mark.exhaustive
async def test_changed_signals_and_output_fields_are_reported(check, ledger):
    result = await check({'"go"': '"proceed"', "cents": "amount"}, "--against", ledger)
    assert "renew, step go, 3 unfinished sagas: this code lacks this signal" in result.stdout
    assert "parent, step child, 1 unfinished saga: this code lacks the field Receipt.cents" in result.stdout


@pytest.mark.exhaustive
async def test_a_masked_history_needs_reveal_and_an_unused_function_can_go(check, shop, tmp_path):
    site = Site(tmp_path)
    edits = {
        "parent = ": '@shop.saga(name="upgrade", **OPTIONS)\n'
        "def v2(saga: SyncRunningSaga, bill: Bill) -> None: ...\nparent = "
    }
    token = create_token(
        site.auth_file, name="deployer", roles=["operator", "initiator"], definitions=["*"], calls=["*"]
    )
    async with site.coordinator(), site.client(token) as client:
        await client.start(shop["renew"], shop["Bill"](SECRET))
        environment = as_environment(site.files() | {"token": token})
        options = ("--against", site.address, "--participant", "shop")
        masked = await check(edits, *options, environment=environment)
        revealed = await check(edits, *options, environment=environment, flags=["--reveal"])

    assert masked.returncode == 1
    assert revealed.returncode == 0
    assert "not replayed, because the history is masked; run `amends --reveal check`" in masked.stdout
    assert "No unfinished saga needs the older function upgrade" in revealed.stdout


@pytest.mark.exhaustive
@pytest.mark.parametrize("database", ["memory", "postgresql"])
async def test_every_ledger_counts_the_calls_and_waits_of_a_function(check, shop, database, request, tmp_path):
    url = "memory:" if database == "memory" else request.getfixturevalue("postgres_ledger")
    async with in_process_coordinator(tmp_path, ledger_url=url, stop_grace_s=0.05) as node:
        server = amends.ParticipantServer("shop", coordinator=node.address, stop_grace_s=0)
        server.add(shop["shop"])
        async with server:
            await start_sagas(node.client, shop)
            result = await check({'"go"': '"proceed"', "@reserve.compensate": ""}, "--against", node.address)
    assert "renew, step go, 3 unfinished sagas" in result.stdout
    assert "renew, step checked.Shop/CompensateReserve, 3 unfinished sagas" in result.stdout


async def test_only_a_function_needs_a_compensation_past_its_point_of_no_return(check, tmp_path):
    edits = {'saga.pivot("pay"': 'saga.retriable("pay"', "checked.Shop": "final.Shop"}
    source = SHOP
    for old, new in edits.items():
        source = source.replace(old, new)
    (tmp_path / "deployed.py").write_text(source)
    shop = runpy.run_path(str(tmp_path / "deployed.py"), run_name="checked_shop")
    bill = shop["Bill"](SECRET)

    declared = amends.Saga("declared", input=shop["Bill"])
    declared.step("seat", shop["reserve"](declared.input))
    declared.retriable("pay", shop["charge"](declared.input))

    async def drive(client):
        async with client.open(saga_id="driven") as saga:
            await saga.call("seat", shop["reserve"](bill))
            opened.set()
            await saga.commit(then=[saga.defer("pay", shop["charge"](bill))])

    opened = asyncio.Event()
    async with in_process_coordinator(tmp_path, stop_grace_s=0.05) as node:
        server = amends.ParticipantServer("shop", coordinator=node.address, stop_grace_s=0)
        server.add(shop["shop"])
        async with server, asyncio.TaskGroup() as tasks:
            driving = tasks.create_task(drive(node.client))
            await opened.wait()
            for saga in (shop["renew"], declared):
                await node.client.start(saga, bill, saga_id=saga.name)
            await node.client.signal("renew", "go", bill)
            for saga_id in ("renew", "declared", "driven"):
                await reach(node.client, saga_id, "pay")

            result = await check(edits | {"@reserve.compensate": ""}, "--against", node.address, "--json")
            driving.cancel()

    (finding,) = json.loads(result.stdout)["findings"]
    assert finding["definition_name"] == "renew"
    assert finding["step"] == "final.Shop/CompensateReserve"


PAY = 'await saga.pivot("pay", charge(bill))'


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("edits", "problem", "saga_ids"),
    [
        ({PAY: PAY.replace("pivot", "call")}, "point of no return away from step 'pay'", ["paying"]),
        ({SEAT: SEAT.replace("call", "pivot")}, "point of no return to step 'seat'", ["upgrade~renewal", "waiting"]),
        ({PAY: f'saga.retire_patch("pause")\n    {PAY}'}, "retires the patch 'pause'", ["paying"]),
        ({PAY: f'if saga.patched("pause"): await saga.sleep("pause", timedelta(1))\n    {PAY}'}, "", []),
    ],
    ids=["later_pivot", "earlier_pivot", "early_retirement", "patch"],
)
async def test_check_lists_the_sagas_that_would_fail_after_their_history(check, ledger, edits, problem, saga_ids):
    result = await check(edits, "--against", ledger, "--json")

    problems = {saga_id: text for saga_id, text in json.loads(result.stdout)["replays"].items() if text}
    assert sorted(problems) == saga_ids
    assert all(problem in text for text in problems.values())
