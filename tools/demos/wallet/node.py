"""Serves the wallet on a free loopback port. With `--without-locks`, its transfers have the same steps and no lock."""

import sys
from datetime import timedelta

import uvicorn

from amends import CompensationFailurePolicy, RunningSaga
from wallet import sagas
from wallet.app import app
from wallet.sagas import transfer


@sagas.service.saga(timeout=timedelta(minutes=5), compensation_failure_policy=CompensationFailurePolicy.HALT)
async def transfer_without_locks(saga: RunningSaga, source: str, target: str, cents: int, card: str) -> None:
    await transfer.function(saga, source, target, cents, card)


if __name__ == "__main__":
    if "--without-locks" in sys.argv:
        sagas.transfer = transfer_without_locks
    uvicorn.run(app, host="127.0.0.1", port=0, access_log=False, timeout_keep_alive=600)
