"""One saga for each state, in the API that every release has."""

from datetime import timedelta

from amends import Committed, Compensated, CompensationFailed, Retry, SagaClient
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.sagas import steps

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


async def start_all(address):
    """Start every saga, and wait for those that stop."""
    async with SagaClient(address) as client:
        for name, saga in SAGAS.items():
            handle = await client.start(saga, INPUT, saga_id=name, labels={"team": "a"})
            if name in STOPPED:
                assert isinstance(await handle.wait(), STOPPED[name])
