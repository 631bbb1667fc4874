"""A saga that returns its input after an approval, and two ways to start it."""

from dataclasses import dataclass

from amends import Saga, SagaClient, outbox
from tests.system.compatibility.application_tables import with_outbox


@dataclass
class Card:
    number: str


CARD = Card("canary-card")

approval = Saga("approval", input=Card, output=Card)
approval.wait_for("approved", Card)
approval.output(Card)(number=approval.input.number)


async def start_approval(address):
    async with SagaClient(address) as client:
        await client.start(approval, CARD, saga_id="s")


async def queue_start(url):
    with_outbox(url, lambda session: outbox.start_saga(approval, CARD, saga_id="s", session=session))
