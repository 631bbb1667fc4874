"""`amends saga retry` at a coordinator that has restarted since the saga stopped, with an encrypted ledger."""

import json
from types import SimpleNamespace

import pytest

from amends import ParticipantServer
from tests.support.processes import free_port
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.parcels import RIGHT, WRONG, carrier, packed_parcel, post, start_stopped

pytestmark = pytest.mark.slow


@pytest.fixture
def node():
    """Only the address, at which the test starts two coordinators in turn."""
    port = free_port()
    return SimpleNamespace(port=port, address=f"127.0.0.1:{port}")


async def test_an_operator_corrects_an_address_after_a_restart(node, cli, tmp_path):
    carrier.reset()
    keys = tmp_path / "keys"
    keys.write_text(f"k1 {'A' * 43}=\n")
    settings = {"port": node.port, "encryption_key_file": str(keys), "connect_gate_s": 20}
    corrected = tmp_path / "right.json"
    corrected.write_text(json.dumps({"street": RIGHT}))
    retry = f"saga retry s --from label --input @{corrected} --reason 'the customer called'"
    server = ParticipantServer("post", coordinator=node.address, stop_grace_s=0)
    server.add(post)

    async with server:
        async with in_process_coordinator(tmp_path, **settings) as first:
            await start_stopped(first, packed_parcel(WRONG))

        async with in_process_coordinator(tmp_path, **settings) as second:
            assert "--redeliver" in await cli(retry, exit_code=1)
            assert "undo: label" in await cli(f"{retry} --redeliver", exit_code=2)
            assert carrier.effects == [f"label {WRONG}"]

            await cli(f"{retry} --redeliver --yes")
            assert await second.client.handle(packed_parcel, "s").result() == RIGHT
            assert RIGHT in await cli("saga get s")

    assert carrier.effects == [f"label {WRONG}", f"void {WRONG}", f"label {RIGHT}", f"ship {RIGHT}"]
    assert len(set(carrier.label_keys)) == 2
    assert not any(b"Street" in file.read_bytes() for file in tmp_path.glob("ledger.db*"))
