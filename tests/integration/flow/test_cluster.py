"""The step forms on PostgreSQL with two coordinators, real gRPC and a trace backend."""

from datetime import timedelta

import pytest

from amends import ParticipantServer, Saga
from tests.integration.flow.workshop import Decision, Job, Order, work, workshop
from tests.support.scenarios.coordinator import embedded_coordinator
from tests.support.telemetry.receiver import receiver

ITEMS = 100


@pytest.mark.slow
async def test_signal_at_another_node_during_a_fan_out_is_traced(postgres_ledger, tmp_path):
    """S3, S11."""
    saga = Saga("s", input=Order, output=Order)
    each = saga.for_each("each", saga.input.names, lambda name: work(Job(name)))
    saga.step("rush", work(Job()), when=saga.input.rush)
    decision = saga.wait_for("decision", Decision)
    saga.retriable("mail", work(Job("refuse")), best_effort=True)
    saga.output(Order)(names=each.collect(lambda job: job.name))
    order = Order(names=[str(number) for number in range(ITEMS)])
    async with receiver() as sink:
        settings = {"ledger_url": postgres_ledger, "otlp_endpoint": f"http://{sink.address}", "connect_gate_s": 20}
        async with (
            embedded_coordinator(tmp_path, **settings) as first,
            embedded_coordinator(tmp_path, **settings) as second,
        ):
            server = ParticipantServer("workshop", coordinator=first.address)
            server.add(workshop)
            async with server:
                await server.announced()
                handle = await first.client.start(saga, order, saga_id="s")
                await second.client.signal("s", decision, Decision(approved=True))
                assert await handle.result(timedelta(seconds=100)) == order
                spans = await sink.trace("s", span_count=ITEMS + 6)
    steps = {span.name: (span["amends.step.state"], span.is_error) for span in spans if span.name.startswith("step ")}
    assert steps == {
        "step each": ("succeeded", False),
        "step rush": ("skipped", False),
        "step decision": ("succeeded", False),
        "step mail": ("failed", True),
    }
