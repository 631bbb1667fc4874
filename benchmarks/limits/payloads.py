"""Cases for the size of payloads."""

from __future__ import annotations

from amends import Committed, Compensated, Saga
from benchmarks.limits.harness import Case, Trial
from benchmarks.limits.steps import Job, Work, read, refused, work, worker

PAYLOAD_KIB = 1_024
FRAMING_BYTES = 200
"""Left for a payload's other fields."""

chain = Saga("chain", input=Job)
first = chain.step("first", work(Work(document=chain.input.document, reply_bytes=chain.input.reply_bytes)))
chain.step("second", work(Work(document=first.response.text, reject=chain.input.reject)))


async def payload(trial: Trial, kib: int) -> None:
    """The input, both requests and a response have this size."""
    await trial.serve(worker)
    size = kib * 1_024 - FRAMING_BYTES
    for operation, outcome in (("run", Committed), ("roll back", Compensated)):
        with trial.measure(operation, kib):
            end = await trial.client.run(
                chain, Job(document="d" * size, reply_bytes=size, reject=outcome is Compensated)
            )
        assert isinstance(end, outcome), end
    await read(trial, end.saga_id, kib)


async def larger_input(trial: Trial, kib: int) -> None:
    with refused(str(kib * 1_024)):
        await trial.client.run(chain, Job(document="d" * kib * 1_024))


CASES = [Case("payload", PAYLOAD_KIB, "KiB", payload, larger_input)]
