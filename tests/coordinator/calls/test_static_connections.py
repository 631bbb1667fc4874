"""Headers and secrets on calls to static participants."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec import structs

from amends._warnings.emitting import Collector, current_collector
from amends_coordinator.calls.participants import PILE_UP_CALLS
from amends_coordinator.calls.tls import Secrets
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.connections import StaticConnection, TlsOptions
from amends_coordinator.ports.ledger import InstanceRow
from tests.support.participant.attempts import caller_of, compensation, listening
from tests.support.ports import CLOSED_ADDRESS


@dataclass(slots=True)
class OneStatic:
    """A directory with one static participant, which may move."""

    connection: StaticConnection
    capacity: int = 0

    def serving(self, service: str) -> Sequence[str]:
        """See the port."""
        return ["bank"]

    def may_serve(self, participant: str, service: str) -> bool:
        """See the port."""
        return participant in self.serving(service)

    def instances(self, *, service: str, participant: str) -> Sequence[InstanceRow]:
        """See the port."""
        return [
            InstanceRow(
                participant="bank",
                instance_id="static",
                address=self.connection.target,
                capacity=self.capacity,
                lease_end_time=Instant(2**60),
                connection=self.connection,
            )
        ]


def calling(directory: OneStatic, secrets: Path | None = None):
    return caller_of(
        directory, connect_gate_s=0.1 if directory.connection.tls else 10, secrets=Secrets(str(secrets or ""))
    )


async def test_configured_headers_are_sent() -> None:
    """S2: the idempotency key is sent with them."""
    received: list[dict[str, str | bytes]] = []
    async with listening(received) as address:
        directory = OneStatic(StaticConnection(target=address, headers=(("x-tenant", "shop"),)))
        async with calling(directory) as participants:
            answer = await participants.call(compensation())
    assert answer.outcome is Outcome.SUCCEEDED
    assert received[0]["x-tenant"] == "shop"
    assert received[0]["idempotency-key"] == "s/pay/compensation"


@pytest.mark.parametrize(("forward_baggage", "expected"), [(False, None), (True, "user=ann")])
async def test_baggage_is_sent_only_if_the_registration_asks(forward_baggage, expected) -> None:
    received: list[dict[str, str | bytes]] = []
    async with listening(received) as address:
        directory = OneStatic(StaticConnection(target=address, forward_baggage=forward_baggage))
        async with calling(directory) as participants:
            await participants.call(structs.replace(compensation(), baggage="user=ann"))
    assert received[0].get("baggage") == expected


@pytest.mark.parametrize(
    ("call_count", "capacity", "has_key", "warning_count"),
    [
        pytest.param(PILE_UP_CALLS + 1, 0, True, 1, marks=pytest.mark.provokes("unlimited-participant")),
        (PILE_UP_CALLS - 1, 0, True, 0),
        (PILE_UP_CALLS, 100, True, 0),
        (PILE_UP_CALLS, 0, False, 0),
    ],
)
async def test_keyed_calls_that_pile_up_get_one_warning(call_count, capacity, has_key, warning_count) -> None:
    request = structs.replace(compensation(), has_fairness_key=has_key)
    collector = Collector()
    async with listening([]) as address, calling(OneStatic(StaticConnection(target=address), capacity)) as participants:
        await participants.call(request)  # connects
        slots = [await participants.slot(request) for _ in range(call_count)]
        with current_collector.set(collector):
            for slot in slots:
                await participants.attempt(request, slot)

    assert len(collector.notices) == warning_count
    assert all("`amends participant add bank` with --capacity" in str(notice) for notice in collector.notices)


async def test_echoed_header_is_redacted() -> None:
    received: list[dict[str, str | bytes]] = []
    async with listening(received, repeats="x-api-key") as address:
        directory = OneStatic(StaticConnection(target=address, headers=(("x-api-key", "s3cret-value"),)))
        async with calling(directory) as participants:
            answer = await participants.call(compensation())
    assert answer.status_code == "PERMISSION_DENIED"
    assert answer.message == "not for '…'"
    assert received[0]["x-api-key"] == "s3cret-value"


async def test_a_static_participant_that_moved_is_found() -> None:
    """Compensations of work done at the old target go to the new one too."""
    first: list[dict[str, str | bytes]] = []
    second: list[dict[str, str | bytes]] = []
    async with listening(first) as before, listening(second) as after:
        directory = OneStatic(StaticConnection(target=before))
        async with calling(directory) as participants:
            await participants.call(compensation())
            directory.connection = StaticConnection(target=after)
            await participants.call(compensation())
    assert len(first) == 1
    assert len(second) == 1


async def test_without_its_secret_nothing_is_sent(tmp_path: Path) -> None:
    """The error names the file, and the call never falls back to plaintext."""
    (tmp_path / "ca.pem").write_text("this is no certificate, but a s3cret")
    (tmp_path / "empty").write_text("\n")
    received: list[dict[str, str | bytes]] = []

    async with listening(received) as address:
        for tls, token_file, expected in (
            (TlsOptions(ca_file="gone.pem"), "", "gone.pem in the coordinator's secrets directory (No such file"),
            (TlsOptions(ca_file="ca.pem"), "", "ca.pem in the secrets directory contains no PEM CA certificates"),
            (TlsOptions(ca_file="../ca.pem"), "", "without a directory"),
            (TlsOptions(), "empty", "empty in the secrets directory must hold one token"),
        ):
            directory = OneStatic(StaticConnection(target=address, tls=tls, token_file=token_file))
            async with calling(directory, tmp_path) as participants:
                answer = await participants.call(compensation())
            assert answer.outcome is Outcome.NOT_SENT
            assert answer.message.startswith("participant bank can't be reached: ")
            assert expected in answer.message
            assert "s3cret" not in answer.message

    assert received == []


async def test_missing_secrets_directory_names_the_setting() -> None:
    directory = OneStatic(StaticConnection(target=CLOSED_ADDRESS, tls=TlsOptions(), token_file="token"))
    async with calling(directory) as participants:
        answer = await participants.call(compensation())
    assert answer.outcome == Outcome.NOT_SENT
    assert "AMENDS_SECRETS_DIR" in answer.message


def test_changed_secret_is_reloaded_within_a_second(tmp_path: Path) -> None:
    now_s = 100.0
    secrets = Secrets(str(tmp_path), monotonic_s=lambda: now_s)
    (tmp_path / "token").write_text("first\n")
    assert secrets.token("token") == "first"
    (tmp_path / "token").write_text("second token".replace(" ", "-"))
    assert secrets.token("token") == "first"
    now_s += 1
    assert secrets.token("token") == "second-token"
