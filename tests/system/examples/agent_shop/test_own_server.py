"""Steps written in Python, on an application's own gRPC server."""

from concurrent.futures import ThreadPoolExecutor

import grpc

from agent_shop.services import Money, Receipt, payments
from amends import SyncStepInterceptor
from amends._payloads import to_message
from amends.participant import service_handler
from tests.support.participant.serving import as_step


def test_sync_server_runs_a_function_step_once_per_key(database):
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [service_handler(payments)], [SyncStepInterceptor("payments")])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()

        try:
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                charge = channel.unary_unary("/agent_shop.Payments/Charge")
                request = to_message(Money, Money(5)).SerializeToString()
                responses = [charge(request, metadata=as_step(key), timeout=30) for key in "aab"]
        finally:
            server.stop(None).wait()

    assert responses == [to_message(Receipt, Receipt(number)).SerializeToString() for number in (1, 1, 2)]
