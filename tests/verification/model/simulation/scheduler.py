"""Simulates processes on one virtual-time event loop. A paused process runs no task and no timer, as under SIGSTOP."""

import asyncio
from contextvars import Context, ContextVar, copy_context
from functools import partial

from amends.testing._runtime.virtual_time import VirtualLoop

_process = ContextVar("process", default=None)


class Process:
    """Owns the tasks that it spawns, and every task and timer that they create."""

    def __init__(self):
        self.paused = False
        self.backlog = []
        self.tasks = []

    def spawn(self, coroutine) -> asyncio.Task:
        context = Context()
        context.run(_process.set, self)
        self.tasks.append(asyncio.create_task(coroutine, context=context))
        return self.tasks[-1]

    def resume(self):
        self.paused = False
        backlog = self.backlog
        self.backlog = []
        for callback, context in backlog:
            asyncio.get_running_loop().call_soon(callback, context=context)


class ProcessLoop(VirtualLoop):
    """Holds back the callbacks of paused processes."""

    def call_soon(self, callback, *args, context=None):
        return _schedule(super().call_soon, callback, args, context)

    def call_at(self, when, callback, *args, context=None):
        return _schedule(partial(super().call_at, when), callback, args, context)


def _schedule(schedule, callback, args, context):
    context = copy_context() if context is None else context
    process = context.get(_process)

    def run_unless_paused():
        if process is not None and process.paused:
            process.backlog.append((run_unless_paused, context))
        elif not handle.cancelled():
            callback(*args)

    handle = schedule(run_unless_paused, context=context)
    return handle
