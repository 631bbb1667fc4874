"""Creates an instance and restores a backup into it, as a declared saga and as a saga function."""

from dataclasses import dataclass
from datetime import timedelta

from amends import RunningSaga, Saga, Service, current_step
from tests.support.restores.instance import HEARTBEAT_S, Instance, Order

HOUR = timedelta(hours=1)


@dataclass
class Copied:
    percent: float


hosting = Service("restores.Hosting", barrier=False)


@hosting.step
def create(order: Order) -> None:
    Instance(order).create()


@create.compensate
def delete(order: Order) -> None:
    Instance(order).delete()


@hosting.step(timeout=HOUR, heartbeat=timedelta(seconds=HEARTBEAT_S), compensation=False)
def restore(order: Order) -> None:
    step = current_step()
    instance = Instance(order)

    with instance.restoring(step.attempt):
        for chunk in range(step.last_checkpoint(int) or 0, order.chunk_count):
            instance.copy(chunk, step.attempt)
            step.report(Copied(percent=100 * (chunk + 1) / order.chunk_count), checkpoint=chunk + 1)


@hosting.step
def wipe(order: Order) -> None:
    Instance(order).delete()


@hosting.saga(timeout=HOUR)
async def provision(saga: RunningSaga, order: Order) -> None:
    await saga.call(create(order))
    await saga.call(restore(order))


declared_provision = Saga("declared_provision", input=Order, timeout=HOUR)
declared_provision.step("create", create(declared_provision.input))
declared_provision.step("restore", restore(declared_provision.input))

SAGAS = {"declared": declared_provision, "function": provision}
