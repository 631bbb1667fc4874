"""The deployment under test. Every free-text field of its sagas holds markup."""

import asyncio
import re
from contextlib import asynccontextmanager
from dataclasses import dataclass

import httpx

from amends import (
    CompensationFailed,
    ParticipantServer,
    Rejected,
    Retry,
    Saga,
    TryLater,
    current_step,
    method,
)
from amends._steps.refusals import OutcomeUnknownError
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.v1.saga_service_pb2 import CommitSagaRequest, OpenSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.security import CARD, Site, Store, Vault
from vault.v1.vault_pb2 import ForgetRequest, ForgetResponse, StoreRequest
from vault.v1.vault_pb2_grpc import VaultServiceServicer

MARKUP = "<i class='planted'>{{7*7}}</i>"
INPUT = StoreRequest(owner=MARKUP, card=CARD)
Forget = method(VaultServiceServicer.Forget, ForgetRequest, ForgetResponse)


@dataclass
class Note:
    lines: list[str]


failing = Saga("failing", input=StoreRequest)
failing.step("keep", Store(owner=failing.input.owner, card=failing.input.card)).compensated_by(
    Forget(), by_key=True, retry=Retry(maximum_refusal_count=1)
)
failing.pivot("pay", Store(owner="rejected"))

waiting = Saga("waiting", input=Note)
waiting.for_each("line", waiting.input.lines, lambda line: Store(owner=line))
waiting.wait_for("approval", Note)


class FlakyVault(Vault):
    """Rejects the first attempt to compensate the step `keep`."""

    def __init__(self):
        self.undone = []
        self.is_down = False
        self.loses_replies = False
        self.may_answer = asyncio.Event()
        self.may_answer.set()

    async def Store(self, request, context):
        await self.may_answer.wait()
        if self.is_down:
            raise TryLater(MARKUP)
        if self.loses_replies:
            raise OutcomeUnknownError("the reply was lost")
        if request.owner == "rejected":
            raise Rejected(MARKUP)
        return await super().Store(request, context)

    async def Forget(self, request, context):
        step = current_step()
        if "/keep/" in step.key and step.attempt == 1:
            raise Rejected(MARKUP)
        self.undone.append(step.saga_id)
        return ForgetResponse()


class ConsoleSite(Site):
    async def fail(self, *saga_ids):
        for saga_id in saga_ids:
            handle = await self.sagas.start(failing, INPUT, saga_id=saga_id, labels={"note": MARKUP})
            assert isinstance(await handle.wait(), CompensationFailed)

    async def commit_unproven(self, saga_id):
        async with self.channel("operator") as channel:
            sagas = SagaServiceStub(channel)
            opened = await sagas.OpenSaga(OpenSagaRequest(saga_id=saga_id, idle_timeout={"seconds": 60}))
            await sagas.CommitSaga(CommitSagaRequest(saga_id=saga_id, driver=opened.driver, unproven=True))

    @asynccontextmanager
    async def http(self, role=None):
        async with httpx.AsyncClient(base_url=self.url, trust_env=False, timeout=30) as client:
            if role:
                assert (await submit(client, "/sign-in", token=self.tokens[role])).status_code == 303
            yield client


async def submit(client, path, *, headers=None, **fields):
    csrf = re.search(r'name="csrf" value="(\w+)"', (await client.get("/sign-in")).text)[1]
    return await client.post(path, data={"csrf": csrf} | fields, headers=headers)


@asynccontextmanager
async def running_site(folder):
    site = ConsoleSite(folder)
    async with site.coordinator():
        own = site.credentials("vault", "vault")
        site.vault = FlakyVault()
        server = ParticipantServer(
            "vault", coordinator=site.address, credentials=own, server_credentials=own.for_server(), stop_grace_s=0
        )
        server.add(site.vault)
        # The console process has an operator's certificate and token. Its visitors must get neither.
        (folder / "token").write_text(site.tokens["operator"])
        files = site.files("on-call") | {"token_file": folder / "token"}
        config = Config(coordinator=site.address, port=0, trace_url="https://traces.test/{trace_id}", credentials=files)
        async with server, site.client("operator") as site.sagas, serve_console(config) as site.url:
            await server.announced()
            yield site
