"""A list finds the latest rerun of each saga, however many a script has made during an outage."""

import sys

from msgspec.structs import replace

from amends_coordinator.core.model.links import Links
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.core.operations import reruns
from amends_coordinator.engine.reruns import rerun_states
from tests.support.ledger.sagas import saga


class CountingLedger:
    def __init__(self, sagas):
        self.sagas = {each.id: each for each in sagas}
        self.row_count = 0

    async def load_failures(self, ids):
        self.row_count += len(ids)
        return [self.sagas[saga_id] for saga_id in ids if saga_id in self.sagas]


async def test_long_chain_of_reruns_is_read_once():
    chain = [replace(saga("s"), state=SagaState.COMPENSATED)]
    for _ in range(sys.getrecursionlimit()):
        last = chain[-1]
        chain.append(replace(last, id=reruns.rerun_id(last.id), links=Links(original=reruns.link_to(last))))
    chain[-1] = replace(chain[-1], state=SagaState.COMMITTED)

    ledger = CountingLedger(chain)
    listed = chain[:10]
    assert await rerun_states(ledger, listed) == {each.id: SagaState.COMMITTED for each in listed}
    assert ledger.row_count == len(chain) - len(listed)
