"""A client whose first run dies inside an effect, and whose second run resumes the saga."""

import os
import sys
from contextlib import suppress

from amends import AmendsError, StepRejected, SyncSagaClient
from tests.support.client.orders import Receipt, drop


def run(client, saga_id, *, dies):
    by_key = saga_id != "no-key"
    with client.open(saga_id, resume=True) as saga, suppress(StepRejected):
        undo = drop(Receipt(saga.action_key)) if by_key else drop
        with saga.effect("wrap", compensation=undo, by_key=by_key) as effect:
            if saga_id == "refused" and not dies:
                effect.reject("429")
            os.write(1, f"post {saga_id}\n".encode())
            if dies:
                os._exit(0)
            effect.done(Receipt(effect.key))


if __name__ == "__main__":
    sagas = SyncSagaClient(sys.argv[1])
    for name in ("repeated", "refused", "no-key"):
        if (child := os.fork()) == 0:
            run(sagas, name, dies=True)
        os.waitpid(child, 0)
    for name in ("repeated", "refused", "no-key"):
        try:
            run(sagas, name, dies=False)
        except AmendsError as error:
            os.write(1, f"{type(error).__name__}\n".encode())
