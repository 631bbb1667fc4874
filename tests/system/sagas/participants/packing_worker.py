"""A participant process whose step waits for a file, in the way that its request names."""

import asyncio
import ctypes
import sys
from dataclasses import dataclass
from pathlib import Path

from amends import ParticipantServer, Service, current_step
from tests.support.waiting import eventually

BLOCKED_S = 8

warehouse = Service("frozen.Warehouse", barrier=False)


@dataclass
class Parcel:
    folder: str = ""
    holds_gil: bool = False


@warehouse.step
async def pack(parcel: Parcel) -> None:
    if not parcel.folder or current_step().attempt > 1:
        return
    await asyncio.to_thread(Path(parcel.folder, "packing").touch)
    if parcel.holds_gil:
        ctypes.PyDLL(None)["sleep"](BLOCKED_S)
    else:
        await eventually(Path(parcel.folder, "packed").exists, what="the test ends the step", bound_s=120)


if __name__ == "__main__":
    server = ParticipantServer("warehouse", coordinator=sys.argv[1], stop_grace_s=120)
    server.add(warehouse)
    asyncio.run(server.serve())
