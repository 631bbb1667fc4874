"""A saga whose input has a validator, and its outbox rows. Every release with dataclass payloads can import this."""

from dataclasses import dataclass

import amends
from amends import Saga, Service
from amends._client.start_requests import StoredStart, start_request


@dataclass
class Customer:
    email: str

    def __post_init__(self):
        if "@" not in self.email:
            raise ValueError("the address has no domain")
        self.email = self.email.lower()


@dataclass
class Address:
    email: str


IS_0_1_0 = not hasattr(amends, "__version__")
service = Service("outboxed.Mail") if IS_0_1_0 else Service("outboxed.Mail", barrier=False)


@service.step
def confirm(address: Address) -> Address:
    return address


saga = Saga("signup", input=Customer, output=Address)
confirmed = saga.read_only("confirm", confirm(Address(saga.input.email)))
saga.output(Address)(email=confirmed.response.email)


async def rows():
    """Return a start with its definition and a start by name, as `outbox.start_saga` stores them."""
    targets = {"with-definition": saga, "by-name": saga.name}
    customer = Customer("Ada@Example.com")
    return {
        saga_id: StoredStart.encode(target, start_request(target, customer, saga_id, None, None)).hex()
        for saga_id, target in targets.items()
    }
