"""A service that records which jobs have begun, and sagas that lock the accounts of a job."""

from dataclasses import dataclass
from datetime import timedelta

from amends import Rejected, Retry, Saga, Service

SLOW = timedelta(seconds=60)


@dataclass
class Job:
    name: str
    accounts: list[str]
    fails: bool = False


@dataclass
class Go:
    pass


desk = Service("locks.Desk", barrier=False)
began: list[str] = []


@desk.step
async def work(job: Job) -> Job:
    began.append(job.name)
    return job


@work.compensate
async def undo(job: Job, response: Job | None) -> None:
    if job.name == "stuck":
        raise Rejected("cannot undo")


@desk.step
async def finish(job: Job) -> None:
    if job.fails:
        raise Rejected("no")


def locking(name, *, waits=False, **options):
    saga = Saga(name, input=Job, **options)
    saga.lock("account", saga.input.accounts)
    saga.step("work", work(saga.input), timeout=SLOW, compensation_retry=Retry(maximum_attempts=1))
    if waits:
        saga.wait_for("go", Go)
    saga.pivot("finish", finish(saga.input), timeout=SLOW)
    return saga


quick = locking("quick")
gated = locking("gated", waits=True)
refusing = locking("refusing", lock_timeout=timedelta(0))


async def start_holder(client, *accounts):
    """Start a saga that keeps its locks until it gets the signal "go"."""
    handle = await client.start(gated, Job("holder", list(accounts)), saga_id="holder")
    await handle.step_response("work")
    return handle
