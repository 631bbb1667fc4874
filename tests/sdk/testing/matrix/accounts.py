"""A sign-up at a vendor that cannot refuse a late request, with a mail that no rollback takes back."""

from contextlib import nullcontext
from datetime import timedelta

from amends import Committed, RunningSaga, Service
from amends.testing import FaultMatrix

vendor = Service("accounts.Vendor", barrier=False)
accounts = set()
mails = []


@vendor.step
async def create(user: str) -> None:
    accounts.add(user)


@create.compensate
async def delete(user: str) -> None:
    accounts.discard(user)


@vendor.step(compensation=False)
async def welcome(user: str) -> None:
    mails.append(user)


@vendor.saga(timeout=timedelta(days=1))
async def sign_up(saga: RunningSaga, user: str) -> None:
    await saga.call(create(user))
    await saga.call(welcome(user))


class Accounts:
    def __init__(self):
        accounts.clear()
        mails.clear()

    def participants(self):
        return {"vendor": [vendor]}

    def check(self, end):
        self.audit(isinstance(end, Committed))

    def audit(self, has_committed):
        assert bool(accounts) == has_committed
        assert bool(mails) == has_committed, f"{len(mails)} mails"


def sign_ups(world=Accounts, **options):
    return FaultMatrix(sign_up("ada"), world=lambda: nullcontext(world()), **options)


SIGN_UP = sign_ups()
