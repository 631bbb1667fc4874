"""`make fulfilment-demo`: runs four orders that fan out into shipments, and audits the services' data."""

import os
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import grpc
from sqlalchemy import delete, func, select

from amends import SagaClient, SagaHandle
from amends.v1.operator_service_pb2 import RetryDeadLetterRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.registry_service_pb2 import ListParticipantsRequest
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_pb2 import Saga
from control_flow.fulfilment.database import BlockedRefund, Entry, Ticket, open_database, sessions
from control_flow.fulfilment.sagas import Delivery, delivered, order, ship
from control_flow.fulfilment.services import UNREACHABLE_CITY, Order, Parcel
from tools.demos.agent_shop.stage import TIMEOUT_S, run_demo
from tools.demos.errors import DemoFailedError
from tools.demos.processes import Child, start_child, stop_children
from tools.demos.shop.stage import Stage, fresh_stage

TIMEOUT = timedelta(seconds=TIMEOUT_S)
ENDED = (Saga.STATE_COMMITTED, Saga.STATE_COMPENSATED)
CITIES = {
    "success": ("Oslo", "Rome"),
    "rejected": ("Oslo", "Rome"),
    "sigkill": ("Oslo", "Rome", "Lima"),
    "failed-refund": (UNREACHABLE_CITY,),
}
ORDERS = {
    name: Order(name, [Parcel(f"{name}/{city}", city, 1_200) for city in cities]) for name, cities in CITIES.items()
}
EXPECTED = {"success": "COMMITTED", "rejected": "COMPENSATED", "sigkill": "COMMITTED", "failed-refund": "COMPENSATED"}


async def place(client: SagaClient, name: str, story: str) -> tuple[SagaHandle[None], list[SagaHandle[None]]]:
    """Start an order, and return it with its shipments."""
    print(f"{name:<14} {story}", flush=True)
    handle = await client.start(order, ORDERS[name], saga_id=name)
    return handle, [await handle.child(ship, item, timeout=TIMEOUT) for item in range(len(CITIES[name]))]


async def succeed(client: SagaClient) -> None:
    handle, shipments = await place(client, "success", "both parcels are charged, booked and delivered")
    for shipment in shipments:
        await shipment.signal(delivered, Delivery(accepted=True))
    await handle.wait(TIMEOUT)


async def reject_second(client: SagaClient) -> None:
    story = "the second parcel is refused at the door, so a return saga undoes the first"
    handle, (first, second) = await place(client, "rejected", story)
    await first.signal(delivered, Delivery(accepted=True))
    await first.result(TIMEOUT)
    await second.signal(delivered, Delivery(accepted=False))
    await handle.wait(TIMEOUT)


async def kill_coordinator(client: SagaClient, stage: Stage) -> None:
    handle, shipments = await place(client, "sigkill", "the coordinator gets SIGKILL while three shipments run")
    stage.kill_coordinator()
    await stage.start_coordinator()
    for shipment in shipments:
        await shipment.signal(delivered, Delivery(accepted=True))
    await handle.wait(TIMEOUT)


async def repair_refund(client: SagaClient, stage: Stage, channel: grpc.aio.Channel) -> None:
    async def find_ticket() -> Ticket | None:
        with sessions() as session:
            return session.scalars(select(Ticket)).first()

    with sessions.begin() as session:
        session.add(BlockedRefund(parcel=ORDERS["failed-refund"].parcels[0].label))
    handle, _ = await place(client, "failed-refund", "the carrier has no route, and the refund is refused")
    ticket = await stage.wait_until(find_ticket, what="the handler's ticket", timeout_s=TIMEOUT_S)
    print(f"{'':<14} ticket: {ticket.text}\n{'':<14} an operator unfreezes the account and retries", flush=True)
    with sessions.begin() as session:
        session.execute(delete(BlockedRefund))
    retry = RetryDeadLetterRequest(dead_letter_id=ticket.dead_letter_id, reason="the account is open again")
    await OperatorServiceStub(channel).RetryDeadLetter(retry, timeout=TIMEOUT_S, wait_for_ready=True)
    await handle.wait(TIMEOUT)


async def run_orders(stage: Stage, services: Child) -> list[Saga]:
    """Return every saga in the ledger, with its dead letters."""
    async with SagaClient(stage.address) as client, grpc.aio.insecure_channel(stage.address) as channel:

        async def has_registered() -> bool | None:
            services.check()
            listed = await RegistryServiceStub(channel).ListParticipants(ListParticipantsRequest(), timeout=TIMEOUT_S)
            return True if listed.participants else None

        async def all_ended() -> list[Saga] | None:
            sagas = [await client.get(saga.saga_id) async for saga in client.list()]
            return sagas if all(saga.state in ENDED for saga in sagas) else None

        await stage.wait_until(has_registered, what="the services to register", timeout_s=TIMEOUT_S)
        await succeed(client)
        await reject_second(client)
        await kill_coordinator(client, stage)
        await repair_refund(client, stage, channel)
        return await stage.wait_until(all_ended, what="every saga to end", timeout_s=TIMEOUT_S)


def state_of(saga: Saga) -> str:
    return Saga.State.Name(saga.state).removeprefix("STATE_")


def audit(sagas: Sequence[Saga]) -> tuple[int, int]:
    """Compare the services' data with the ledger. Return the number of tickets, and of inconsistent orders."""
    with sessions() as session:
        query = select(Entry.subject, Entry.account, func.sum(Entry.amount)).group_by(Entry.subject, Entry.account)
        balances = Counter({(row[0], row[1]): row[2] for row in session.execute(query)})
        tickets = Counter(session.scalars(select(Ticket.dead_letter_id)))
    inconsistent = 0
    for name, placed in ORDERS.items():
        state = next((state_of(saga) for saga in sagas if saga.saga_id == name), "MISSING")
        children = [saga for saga in sagas if saga.parent_saga_id == name]
        letters = [
            letter for saga in sagas if name in (saga.saga_id, saga.parent_saga_id) for letter in saga.dead_letters
        ]
        count = int(state == "COMMITTED")
        is_consistent = (
            state in ("COMMITTED", "COMPENSATED")
            and balances[name, "confirmations"] == count
            and all(balances[each.label, "cents"] == count * each.cents for each in placed.parcels)
            and all(balances[each.label, "bookings"] == count for each in placed.parcels)
            and sum(saga.definition_name == "shipment" for saga in children) == len(placed.parcels)
            and all(tickets[letter.dead_letter_id] == 1 and letter.HasField("close_time") for letter in letters)
        )
        inconsistent += not is_consistent
        cents = sum(balances[each.label, "cents"] for each in placed.parcels)
        print(f"{name:<14} {state:<12} cents={cents:<5} {'ok' if is_consistent else 'INCONSISTENT'}")
        for saga in sorted(children, key=lambda saga: saga.saga_id):
            print(f"  {saga.saga_id:<24} {saga.definition_name:<9} {state_of(saga)}")
    return tickets.total(), inconsistent


def start_services(stage: Stage, database: Path) -> Child:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AMENDS_")}
    command = ["control_flow.fulfilment", stage.address, str(database)]
    return start_child("the services", command, log=stage.data / "services.log", environment=environment)


async def main() -> int:
    os.environ.pop("LEDGER_URL", None)  # This demo always uses a new SQLite ledger.
    async with fresh_stage() as stage:
        await stage.start_coordinator()
        with open_database(database := stage.data / "fulfilment.db"):
            services = start_services(stage, database)
            try:
                sagas = await run_orders(stage, services)
            except grpc.aio.AioRpcError as error:
                raise DemoFailedError(f"the coordinator answered {error.code().name}: {error.details()}") from error
            finally:
                stop_children([services])
            print()
            notified, inconsistent = audit(sagas)
    states = {saga.saga_id: state_of(saga) for saga in sagas if not saga.parent_saga_id}
    counts = Counter(states.values())
    print(
        f"fulfilment_demo: orders={len(states)} committed={counts['COMMITTED']} compensated={counts['COMPENSATED']} "
        f"notified={notified} inconsistent={inconsistent}"
    )
    return int(inconsistent > 0 or states != EXPECTED)


if __name__ == "__main__":
    run_demo("fulfilment_demo", main)
