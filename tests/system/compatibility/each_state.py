"""One saga for each state."""
# ruff: noqa: ASYNC240 - the files are tiny

import json
import os
import signal
from datetime import timedelta
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from amends import Committed, Compensated, CompensationFailed, Retry, SagaClient
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.journal import Journal
from tests.support.scenarios.sagas import steps
from tests.support.scenarios.steps import ScriptedSteps
from tests.support.waiting import eventually
from tests.system.compatibility.workers import serving

INPUT = ScenarioInput(amount=7, note="größe")
MINUTE = timedelta(minutes=1)
SAGAS = {
    "committed": steps("first", "second"),
    "compensated": steps("first", "refused"),
    "parked": steps("stuck", "refused", undo_retry=Retry(maximum_refusal_count=1)),
    "running": steps("first", "slow", attempt_timeout=MINUTE),
    "compensating": steps("lingering", "refused", attempt_timeout=MINUTE),
}
STOPPED = {"committed": Committed, "compensated": Compensated, "parked": CompensationFailed}

JOURNAL = Journal(Path("journal.jsonl"))
SCRIPT = Path("script.json")
SHOWN = Path("shown.json")
"""What `GetSaga` returned for each stopped saga."""

BEHAVIOURS = {
    "refused/action": ["reject"],
    "stuck/compensation": ["reject"],
    "slow/action": ["hold"],
    "lingering/compensation": ["hold"],
}
IN_FLIGHT = {("running", "slow", "action"), ("compensating", "lingering", "compensation")}


def calls_with_an_effect():
    return {(entry.saga_id, entry.step, entry.direction) for entry in JOURNAL.read() if entry.event == "effect"}


async def begin(address, node_pid):
    """Start every saga. Kill the node and this process once three sagas have stopped and two have a call in flight."""
    SCRIPT.write_text(json.dumps(BEHAVIOURS), "utf-8")

    async with serving("steps", address, ScriptedSteps(JOURNAL, SCRIPT)), SagaClient(address) as client:
        for name, saga in SAGAS.items():
            handle = await client.start(saga, INPUT, saga_id=name, labels={"team": "a"})
            if name in STOPPED:
                assert isinstance(await handle.wait(), STOPPED[name])
        await eventually(lambda: calls_with_an_effect() >= IN_FLIGHT, what="calls in flight")

        SHOWN.write_text(json.dumps({name: MessageToDict(await client.get(name)) for name in STOPPED}), "utf-8")
        os.kill(node_pid, signal.SIGKILL)
        os._exit(0)
