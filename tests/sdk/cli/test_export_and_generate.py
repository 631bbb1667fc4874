"""Another team can import the modules that it generates from exported protos, and start a saga with them."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SHOP = """
from datetime import timedelta
from amends import RunningSaga, Service, Signal

store = Service("exported.Store", barrier=False)

@store.step
def reserve(sku: str) -> list[tuple[str, int]]: ...

@store.saga(timeout=timedelta(hours=1), signals=[Signal("extend", int, reply=str)])
async def buy(saga: RunningSaga, sku: str) -> int:
    return len(sku)
"""
WORKER = """
import subprocess, sys
import amends, shop

with amends.embedded_sync("sqlite:///sagas.db", services=[shop.store]) as client:
    client.run(shop.buy("tea"))
    subprocess.run([sys.executable, "-c", sys.argv[1], client.target], check=True)
"""
CLIENT = """
import sys
import amends

sys.path.append("generated")
from amends.types.Int_pb2 import Int
from exported.Store_pb2_grpc import StoreStub
from exported.StoreBuyInput_pb2 import StoreBuyInput

with amends.SyncSagaClient(sys.argv[1]) as client:
    print(client.run("buy", StoreBuyInput(sku="coffee"), output=int).output)
"""


def test_service_with_plain_results_and_a_question(tmp_path):
    def python(*arguments):
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, text=True, timeout=120)

    (tmp_path / "shop.py").write_text(SHOP)
    python("-m", "amends.cli", "export", "shop.py")
    protos = [*tmp_path.glob("protos/exported/*.proto"), "amends/types/Int.proto"]

    python("-m", "amends.cli", "generate", *protos, "-I", "protos", "--out", "generated")

    assert python("-c", WORKER, CLIENT) == "6\n"
