"""Starts a coordinator on each database, without and with authentication, and fuzzes it.

An internal error is an INTERNAL, UNKNOWN or DATA_LOSS status, or a traceback in the coordinator's log. A crash is a
coordinator that exited or no longer answers. Unmutated requests are mixed in to create state, and are not counted.
With authentication, each request has the token of a random principal, or an invalid one.
"""

# ruff: noqa: T201 - the report goes to standard output

import argparse
import asyncio
import random
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from itertools import product
from pathlib import Path

import grpc
from google.rpc.status_pb2 import Status

from amends import Credentials, ParticipantServer, SagaClient
from amends._protocol.batching import STATUS_CODES
from amends.internal.v1alpha1.start_service_pb2 import OpenStartsResponse
from amends.v1.operator_service_pb2 import ListHoldsRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.auth.principals import create_token
from amends_coordinator.ledger.factory import upgrade
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.api.client_driven import NamedSteps
from tests.support.postgres import NOT_TESTED, PostgresServer, find_package
from tests.support.scenarios.processes import coordinator
from tests.verification.fuzz.requests import SAGAS, Requests, functions

CONCURRENCY = 16
TIMEOUT_S = 2  # waits and watches legitimately run into it
INTERNAL = {"INTERNAL", "UNKNOWN", "DATA_LOSS"}
PRINCIPALS = {
    "operator": {"roles": ["operator"]},
    "viewer": {"roles": ["viewer"]},
    "initiator": {"roles": ["initiator"], "definitions": ["*"], "calls": ["scenario.*"], "saga_ids": ["open-*"]},
    "by-name": {"roles": ["initiator"], "definitions": [saga.name for saga in SAGAS]},
    "participant": {"roles": ["participant"], "participants": ["other"], "serves": ["typed.*"]},
    "stranger": {"roles": ["initiator", "participant"], "definitions": ["x"], "participants": ["*"], "serves": ["x.*"]},
}


def create_callers(auth_file):
    """Return the operator's token, and the headers of each caller. Most callers pass authorization."""
    tokens = {name: create_token(auth_file, name=name, **grants) for name, grants in PRINCIPALS.items()}
    headers = {name: (("authorization", f"Bearer {token}"),) for name, token in tokens.items()}
    revealing = [(*headers[name], ("amends-reveal", "true")) for name in ("operator", "operator", "viewer")]
    invalid = (("authorization", "Bearer amends_invalid"),)
    return tokens["operator"], [
        *headers.values(),
        *[headers["operator"], headers["initiator"]] * 3,
        *revealing,
        invalid,
    ]


async def send(channel, method, data, headers):
    """Send one request and return its status name. On the wire, every RPC can be called as a server stream."""
    call = channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}")(
        data, timeout=TIMEOUT_S, metadata=headers
    )
    try:
        await call.read()
        if method.name == "OpenStarts":  # that was the handshake
            return await batched_status(call)
    except grpc.aio.AioRpcError as error:
        return error.code().name
    call.cancel()
    return "OK"


async def batched_status(call):
    """Return the status name of a stream's worst result."""
    names = ["OK"]
    while (frame := await call.read()) is not grpc.aio.EOF:
        statuses = (Status.FromString(end.status) for end in OpenStartsResponse.FromString(frame).ends)
        names += [STATUS_CODES[status.code].name for status in statuses]
    return max(names, key=lambda name: (name in INTERNAL, name != "OK"))


async def release_holds(channel, headers):
    """A hold that stayed would keep every later saga at its first step."""
    operator = OperatorServiceStub(channel)
    with suppress(grpc.aio.AioRpcError):  # the caller counts a crash
        for hold in (await operator.ListHolds(ListHoldsRequest(), metadata=headers)).holds:
            await operator.ReleaseHold(ReleaseHoldRequest(scope=hold.scope, target=hold.target), metadata=headers)


def participant_server(coordinator_address, credentials):
    server = ParticipantServer("steps", coordinator=coordinator_address, credentials=credentials)
    server.add(NamedSteps())
    server.add(functions)
    return server


async def fuzz(url, folder, count, seed, *, authenticates):
    """Send `count` mutated requests and return the totals."""
    totals = Counter()
    statuses = Counter()
    node = coordinator(folder, AMENDS_LEDGER_URL=url, AMENDS_LOG_LEVEL="warning", AMENDS_LOG_FORMAT="json")
    credentials = None
    callers = [()]
    rng = random.Random(f"{seed}/callers")
    if authenticates:
        token, callers = create_callers(folder / "auth.toml")
        credentials = Credentials(token=token)
        node.set(AMENDS_AUTH_FILE=str(folder / "auth.toml"))

    async def worker(channel, requests):
        while totals["requests"] < count and node.running:
            method, data, mutated = requests.next()
            totals["requests"] += mutated
            statuses[status := await send(channel, method, data, rng.choice(callers))] += 1
            if method.name == "PlaceHold":
                await release_holds(channel, callers[0])
            if status in INTERNAL:
                totals["internal_errors"] += 1
                print(f"{method.name}: {status} for {data[:200]!r}")

    await node.start()
    try:
        server = participant_server(node.address, credentials)
        client = SagaClient(node.address, credentials=credentials)
        async with server, client, grpc.aio.insecure_channel(node.address) as channel:
            for saga in SAGAS:
                await client.run(saga, ScenarioInput())
            requests = Requests(random.Random(seed), f"127.0.0.1:{server.port}")
            await asyncio.gather(*(worker(channel, requests) for _ in range(CONCURRENCY)))
            if node.running:
                await client.start(SAGAS[0], ScenarioInput())
            totals["crashes"] += not node.running
    finally:
        await node.stop()
    tracebacks = [line for line in node.log_text().splitlines() if "Traceback" in line or '"exception"' in line]
    totals["internal_errors"] = max(totals["internal_errors"], len(tracebacks))
    setup = f"{url.partition(':')[0]} {'with' if authenticates else 'without'} authentication"
    print(*tracebacks[:20], f"{setup}: {dict(statuses.most_common())}", sep="\n")
    return totals


async def fuzz_all(postgres, count, seed):
    totals = Counter()
    for on_postgres, authenticates in product((False, True), repeat=2):
        with tempfile.TemporaryDirectory(prefix="amends-fuzz-") as folder:
            upgrade(
                ledger := postgres.url(postgres.create_database()) if on_postgres else f"sqlite:///{folder}/ledger.db"
            )
            totals += await fuzz(
                ledger,
                Path(folder),
                -(-count // 4),
                f"{seed}/{on_postgres}/{authenticates}",
                authenticates=authenticates,
            )
    return totals


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=20_000, help="mutated requests, split between the four setups")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    postgres = PostgresServer(find_package() or sys.exit(NOT_TESTED))
    try:
        totals = asyncio.run(fuzz_all(postgres, options.requests, options.seed))
    finally:
        postgres.stop()
    print("fuzz:", *(f"{name}={totals[name]}" for name in ("requests", "internal_errors", "crashes")))
    return int(bool(totals["internal_errors"] or totals["crashes"]))


if __name__ == "__main__":
    sys.exit(main())
