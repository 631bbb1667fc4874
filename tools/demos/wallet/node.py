"""Serves the wallet on a free loopback port. With `--without-locks`, its transfers have the same steps and no lock."""

import sys

import uvicorn

from amends import Saga
from wallet import sagas
from wallet.accounts import credit, debit
from wallet.app import app
from wallet.payments import charge


def transfer_without_locks() -> Saga[sagas.Transfer, None]:
    transfer = Saga(
        "transfer",
        input=sagas.Transfer,
        timeout=sagas.transfer.timeout,
        compensation_failure_policy=sagas.transfer.compensation_failure_policy,
    )
    transfer.step("debit", debit(transfer.input.source, transfer.input.cents))
    transfer.step("credit", credit(transfer.input.target, transfer.input.cents))
    transfer.pivot("fee", charge(transfer.input.card, sagas.FEE_CENTS))
    return transfer


if __name__ == "__main__":
    if "--without-locks" in sys.argv:
        sagas.transfer = transfer_without_locks()
    uvicorn.run(app, host="127.0.0.1", port=0, access_log=False, timeout_keep_alive=600)
