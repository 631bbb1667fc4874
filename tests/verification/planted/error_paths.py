"""Bugs that one particular fault at a failure point must find, and the correct offices that they vary.

`test_failure_points.py` names the fault of each. A bug that `services` has is not repeated here.
"""

import asyncio
import json
import threading
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import grpc
import httpx

from amends import Committed, Rejected, Saga, Service, TryLater, current_step
from amends.http import HttpOutcomeUnknownError, send
from amends.testing import FaultMatrix, failure_point, with_failure_points


@dataclass
class Order:
    seats: int = 1


@dataclass
class Charge:
    charge_id: str


class GatewayTimeoutError(Exception):
    pass


class GatewayBusyError(Exception):
    pass


class Books:
    """Entries by idempotency key. A cancelled key stays cancelled."""

    def __init__(self):
        self.live = set()
        self.cancelled = set()

    def add(self, key):
        if key not in self.cancelled:
            self.live.add(key)
        return key

    def find(self, key):
        return key if key in self.live else None

    def cancel(self, key):
        self.live.discard(key)
        self.cancelled.add(key)

    def block(self, key):
        self.cancelled.add(key)

    def remove(self, key):
        self.live.discard(key)


class Office:
    """One step holds a seat and charges for it, in a sync handler."""

    has_lookup = False

    def __init__(self):
        self.seats = with_failure_points(Books(), name="seats")
        self.gateway = with_failure_points(
            Books(), name="gateway", error=GatewayTimeoutError, error_before=GatewayBusyError
        )
        self.seats.find("the set-up never fails")

    def participants(self):
        return {"office": [SERVICES[self.has_lookup][0]]}

    def sell(self, key):
        self.seats.add(key)
        return self.charge(key)

    def charge(self, key):
        return self.gateway.add(key)

    def refund(self, key, charge):
        self.gateway.cancel(key)
        self.seats.cancel(key)

    def find(self, key):
        return self.gateway.find(key)

    async def check(self, end):
        self.gateway.find("the check never fails")
        sold = int(isinstance(end, Committed))
        found = len(self.seats.live), len(self.gateway.live)
        assert found == (sold, sold), f"{found[0]} seats and {found[1]} charges"


current = [Office()]


def _service(*, has_lookup):
    service = Service("points.LookedUp" if has_lookup else "points.Office", barrier=False, ignore_database_writes=True)

    @service.step
    def sell(order: Order) -> Charge:
        return Charge(current[0].sell(current_step().key))

    @sell.compensate
    def refund(order: Order, charge: Charge | None) -> None:
        current[0].refund(current_step().action_key, charge)

    saga = Saga("sale", input=Order)
    if has_lookup:

        @sell.lookup
        def find(order: Order) -> Charge | None:
            found = current[0].find(current_step().action_key)
            return found and Charge(found)

    saga.step("sell", sell(saga.input))
    return service, saga


SERVICES = {each: _service(has_lookup=each) for each in (False, True)}


def matrix_of(kind):
    def world():
        current[0] = kind()
        return nullcontext(current[0])

    if hasattr(kind, "program"):
        return FaultMatrix.client_driven(lambda client, office: office.program(client), world=world, name="sale")
    return FaultMatrix(getattr(kind, "saga", SERVICES[kind.has_lookup][1]), input=Order(), world=world)


class CleansUp(Office):
    """Rejects on the error that proves that nothing was charged."""

    def charge(self, key):
        try:
            return self.gateway.add(key)
        except GatewayBusyError:
            self.free(key)
            raise Rejected("the gateway is busy") from None

    def free(self, key):
        self.seats.remove(key)


class RetriesForever(Office):
    def charge(self, key):
        while True:
            with suppress(GatewayTimeoutError, GatewayBusyError):
                return self.gateway.add(key)


class InOwnThread(Office):
    """The thread has no context."""

    def charge(self, key):
        results = []

        def work():
            with suppress(GatewayTimeoutError, GatewayBusyError):
                results.append(self.gateway.add(key))

        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        return self.result(results)

    def result(self, results):
        return results[0]


class LookedUp(Office):
    has_lookup = True


class FindsTheCharge(Office):
    def refund(self, key, charge):
        self.gateway.block(key)
        if charge is not None or self.find(key):
            self.gateway.remove(key)
        self.seats.cancel(key)


class GivesUpRefund(Office):
    def refund(self, key, charge):
        self.seats.cancel(key)
        for _ in range(3):
            with suppress(GatewayTimeoutError):
                return self.gateway.cancel(key)
        return None


class TriesLaterOnTimeout(Office):
    def charge(self, key):
        try:
            return self.gateway.add(key)
        except GatewayTimeoutError:
            raise TryLater("the gateway timed out") from None


class KeyPerAttempt(Office):
    def charge(self, key):
        return self.gateway.add(key * current_step().attempt)


class KeepsSeat(CleansUp):
    def free(self, key):
        pass


class SwallowsCleanUpError(CleansUp):
    def free(self, key):
        with suppress(TimeoutError):
            self.seats.remove(key)


class ThreadLosesError(InOwnThread):
    def result(self, results):
        return results[0] if results else ""


class LookupSealsOnError(LookedUp):
    def find(self, key):
        try:
            return self.gateway.find(key)
        except GatewayTimeoutError:
            raise Rejected("no charge", code=grpc.StatusCode.NOT_FOUND, sealed=True) from None


class UnknownMeansNoCharge(FindsTheCharge):
    def find(self, key):
        with suppress(GatewayTimeoutError):
            return self.gateway.find(key)


class UnmarksInFinally(Office):
    """Removes its mark in a `finally` block, which a crashed process never runs."""

    def __init__(self):
        super().__init__()
        self.marks = with_failure_points(Books(), name="marks", methods=["remove"])

    def charge(self, key):
        if not self.marks.find(key):
            self.marks.add(key)
            try:
                self.gateway.add(key)
            finally:
                self.marks.remove(key)
        return key


class MarksBeforeCharging(Office):
    """Takes its mark back after an error, which a crash does not raise."""

    def __init__(self):
        super().__init__()
        self.marks = set()

    def charge(self, key):
        if key not in self.marks:
            self.marks.add(key)
            try:
                self.gateway.add(key)
            except Exception:
                self.marks.discard(key)
                raise
        return key


class LosesLastSeat(Office):
    """Only the last of several calls of one point is unguarded."""

    def sell(self, key):
        for _ in range(3):
            self.seats.find(key)
        with suppress(TimeoutError):
            self.seats.find(key)
            self.seats.add(key)
        return self.charge(key)


class SyncHttp(Office):
    """Charges through `amends.http`, without any marker."""

    def __init__(self):
        self.seats = self.gateway = Books()
        self.api = self.client(base_url="https://pay.example", transport=httpx.MockTransport(self.serve))

    client = httpx.Client

    def serve(self, request):
        if request.method == "DELETE":
            self.gateway.cancel(request.url.path.rpartition("/")[2])
            return httpx.Response(204)
        return httpx.Response(201, text=json.dumps({"id": self.gateway.add(request.headers["Idempotency-Key"])}))

    def sell(self, key):
        return send(self.api, "POST", "/v1/charges").json()["id"]

    def refund(self, key, charge):
        send(self.api, "DELETE", f"/v1/charges/{current_step().action_key_uuid}")


class IgnoresServerError(SyncHttp):
    def refund(self, key, charge):
        try:
            super().refund(key, charge)
        except HttpOutcomeUnknownError as error:
            if error.response is None:
                raise


class RetriesUnderNewName(SyncHttp):
    def sell(self, key):
        with suppress(HttpOutcomeUnknownError):
            return super().sell(key)
        return send(self.api, "POST", "/v1/charges", name="again").json()["id"]


later = Service("points.Later", barrier=False, ignore_database_writes=True)


@later.step
async def pay(order: Order) -> None:
    await current[0].pay()


@pay.compensate
async def repay(order: Order, _: None) -> None:
    await send(current[0].api, "DELETE", f"/v1/charges/{current_step().action_key_uuid}")


@later.step
async def ship(order: Order) -> None:
    async with failure_point("courier"):
        await asyncio.sleep(0)


@later.step
async def apologise(order: Order) -> None:
    current[0].apologise()


@later.step
async def void(charge: Charge) -> None:
    current[0].gateway.cancel(charge.charge_id)


class AsyncHttp(SyncHttp):
    """A compensatable step, a pivot, a retriable step and an `on_compensated` step."""

    client = httpx.AsyncClient
    has_apologised = False
    saga = Saga("sale", input=Order)
    saga.step("pay", pay(saga.input))
    saga.pivot("ship", ship(saga.input))
    saga.retriable("track", ship(saga.input))
    saga.on_compensated("apologise", apologise(saga.input))

    def participants(self):
        return {"office": [later]}

    async def pay(self):
        await send(self.api, "POST", "/v1/charges")

    @failure_point("mail")
    def apologise(self):
        self.has_apologised = True

    async def check(self, end):
        await super().check(end)
        assert self.has_apologised is not isinstance(end, Committed), "no apology"


class DropsApology(AsyncHttp):
    def apologise(self):
        with suppress(ConnectionError):
            super().apologise()


class Program(Office):
    """The client makes the charge as an effect."""

    def __init__(self):
        super().__init__()
        self.seats = self.gateway

    def participants(self):
        return {"office": [later]}

    async def program(self, client):
        self.gateway.find("before the saga, nothing fails")
        async with client.open() as saga:
            undo = void(Charge("key"))
            async with saga.effect("charge", compensation=undo, by_key=True) as effect:
                try:
                    await asyncio.to_thread(self.gateway.add, "key")
                except self.refusals:
                    effect.reject("not charged")
                effect.done(Charge("key"))

    refusals = (GatewayBusyError,)


class ProgramRejectsOnTimeout(Program):
    refusals = (GatewayBusyError, GatewayTimeoutError)
