"""The service of long steps. Each piece of their work leaves a row."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import cache
from types import SimpleNamespace

from sqlalchemy.orm import Session

from amends import Guarantee, Rejected, Service, current_step
from tests.support.generated.evidence import WOKE
from tests.support.generated.participants import Handlers, Receipt, Undo, Work, refuse
from tests.support.generated.scenario import HANG_S, HEARTBEAT_S, LONG_TIMEOUT_S, PIECE_S

OPTIONS = {"heartbeat": timedelta(seconds=HEARTBEAT_S), "timeout": timedelta(seconds=LONG_TIMEOUT_S)}


class LongHandlers(Handlers):
    """An action does its pieces first, and then makes its effect like any other."""

    async def do_pieces(self, work, *, begins_with_effect=False):
        """With `begins_with_effect`, the first piece writes the row that the lookup finds."""
        step = current_step()
        self._see()
        behavior = work.script.behavior_at(step.attempt, step.saga_id)
        count = work.script.polls

        for number in range(step.last_checkpoint(int) or 0, count):
            if number * 2 == count:
                _fail_midway(behavior)

            is_hung = behavior == "hang" and number == count - 1
            async with _uninterrupted(HANG_S if is_hung else PIECE_S):
                if self._database.is_shutting_down:
                    raise RuntimeError("the worker's SIGTERM has ended the subprocess")
                with self._account() as account:
                    account.add("piece", str(number), WOKE if is_hung else str(step.attempt))
                    if begins_with_effect and not account.rows("do"):
                        self._apply(account, work, "")
            step.report(f"piece {number}", checkpoint=number + 1)

    async def undo_slowly(self, undo):
        self._see()
        for _ in range(3):
            await asyncio.sleep(PIECE_S)
            current_step().report()
        self.undo_pieces(undo)

    def undo_pieces(self, undo):
        """A compensation must not answer NOT_FOUND after it has removed pieces."""
        with self._account() as account:
            has_pieces = bool(account.rows("piece"))
        try:
            self.undo(undo, has_response=bool(undo.ticket))
        except Rejected as error:
            if error.reason == "SCRIPTED" or not has_pieces:
                raise
        with self._account() as account:
            account.add("cleared")


def _fail_midway(behavior):
    refuse(behavior)
    if behavior == "fail":
        raise RuntimeError("the handler failed after half of its work")


@asynccontextmanager
async def _uninterrupted(delay_s):
    """Run a block after a delay, and put off a cancellation until then. Nothing interrupts a `def` step either."""
    now = asyncio.get_running_loop().time
    end_s = now() + delay_s
    cancellation = None
    while end_s - now() > 1e-6:
        try:
            await asyncio.sleep(end_s - now())
        except asyncio.CancelledError as error:
            cancellation = error

    yield
    if cancellation is not None:
        raise cancellation


def long_service_of(database, guard, *, has_limits=False):
    """Return the service for a "key" or a "barrier", and its steps by name, like `participants.service_of`."""
    return _transactions(database) if guard == "barrier" else _steps(database, {"concurrency": 1} if has_limits else {})


@cache
def long_methods(guard):
    """Return the steps for definitions."""
    return long_service_of(None, guard)


def _steps(database, limits):
    handlers = LongHandlers(database, "key")
    service = Service("generated.LongKey", guarantee=Guarantee.KEY, barrier=False, ignore_database_writes=True)

    async def restore(work: Work) -> Receipt:
        await handlers.do_pieces(work)
        return handlers.do(work)

    async def restore_findable(work: Work) -> Receipt:
        return await restore(work)

    async def restore_in_record(work: Work) -> Receipt:
        await handlers.do_pieces(work, begins_with_effect=True)
        return handlers.do(work)

    async def compensate(work: Work, receipt: Receipt | None) -> None:
        handlers.undo_pieces(Undo(work.script, receipt.ticket if receipt else ""))

    async def look_up(work: Work) -> Receipt | None:
        return handlers.look_up(work)

    async def update(work: Work) -> Receipt:
        await handlers.do_pieces(work)
        return handlers.read(work)

    async def release(undo: Undo) -> None:
        await handlers.undo_slowly(undo)

    actions = {"do": restore, "do_findable": restore_findable, "do_in_record": restore_in_record}
    functions = {**actions, "read": update, "release": release}
    steps = {name: service.step(function, **OPTIONS, **limits) for name, function in functions.items()}
    for name in actions:
        steps[name].compensate(compensate)
    steps["do_findable"].lookup(whole=True)(look_up)
    steps["do_in_record"].lookup(look_up)
    return SimpleNamespace(service=service, refund=None, **steps)


def _transactions(database):
    """A transaction takes no virtual time, because all of them share one connection. Only faults make it long."""
    handlers = Handlers(database, "barrier")
    service = Service("generated.LongBarrier", barrier=handlers.sessions)

    @service.transaction(**OPTIONS)
    def migrate(work: Work, session: Session) -> Receipt:
        current_step().report("migrating")
        return handlers.do(work, session)

    @migrate.compensate
    def compensate(work: Work, receipt: Receipt | None, session: Session) -> None:
        undo = Undo(work.script, receipt.ticket if receipt else "")
        handlers.undo(undo, has_response=receipt is not None, session=session)

    return SimpleNamespace(service=service, do=migrate, do_findable=migrate, refund=None)
