"""Runs client-driven sagas against the real engine, on virtual time."""

import asyncio
from unittest.mock import patch

import grpc
import pytest

from amends import CoordinatorUnavailableError
from amends._client.rpc.transport import Transport
from amends.testing import Rehearsal
from tests.support.client.orders import Store
from tests.support.virtual_time import on_virtual_time
from typed.v1 import typed_pb2 as travel
from typed.v1.typed_pb2_grpc import TravelServiceServicer


class Travel(TravelServiceServicer):
    def __init__(self, log):
        self.log = log

    async def Charge(self, request, context):
        return travel.ChargeResponse(charge_id=request.reference)

    async def Refund(self, request, context):
        self.log.append(f"refund {request.charge_id}")
        return travel.RefundResponse()

    async def Mail(self, request, context):
        self.log.append(f"mail {request.email} {request.template}")
        return travel.MailResponse()

    Quote = Book = CancelBooking = FindBooking = Issue = Watch = Mail  # never called


def with_store(test):
    """Run an async test on virtual time, and pass it a client and a new `Store`."""

    async def main(**arguments):
        store = Store()
        async with Rehearsal({**store.participants(), "travel": [Travel(store.log)]}) as store.rehearsal:
            await test(store.rehearsal.client, store, **arguments)

    return on_virtual_time(test, main, supplied_count=2)


async def raised(manager, body):
    """Run `body` inside `manager`, and return the exception that leaves the block."""
    try:
        async with manager as value:
            await body(value)
    except Exception as error:  # noqa: BLE001 - the caller checks its type
        return error
    pytest.fail("nothing was raised")


def delayed(kind, *, before_s=0, after_s=0, lost=None):
    """Delay each request of one type on its way to the coordinator, and its response on the way back.

    With `lost`, the first response is dropped after awaiting `lost()`.
    """
    call_once = Transport.call_once
    losses = [lost] if lost else []

    async def slow(self, rpc, request, **options):
        await asyncio.sleep(before_s * isinstance(request, kind))
        response = await call_once(self, rpc, request, **options)
        await asyncio.sleep(after_s * isinstance(request, kind))
        if losses and isinstance(request, kind):
            await losses.pop()()
            raise CoordinatorUnavailableError("lost", reason="NO_ANSWER", status_code=grpc.StatusCode.UNAVAILABLE)
        return response

    return patch.object(Transport, "call_once", slow)
