"""Draws random programs, and interprets them with a backend that provides the steps, sleeps and signals."""

import asyncio
from dataclasses import dataclass

from amends import Rejected

SIGNALS = ("red", "blue")
LEAVES = ("step", "step", "step", "sleep", "sleep", "signal", "signal", "signal")
BRANCHES = ("sequence", "sequence", "gather", "task_group", "semaphore", "wait_each", "race", "race")
DURATIONS_S = ((0.02, 0.3), (0.5, 4), (6, 30))
"""A run stays in memory for a step or a timer in the first two ranges, and ends during one in the third."""


@dataclass(frozen=True)
class Node:
    kind: str
    name: str
    seconds: float = 0
    signal: str = ""
    children: tuple = ()


@dataclass(frozen=True)
class Program:
    """`signals` has the time and the name of each signal. "cancel" rejects the saga during `before_pivot`."""

    before_pivot: Node
    after_pivot: Node
    has_listener: bool
    signals: list


def draw_program(random):
    names = random.choices((*SIGNALS, "cancel"), weights=(6, 6, 1), k=random.randint(2, 8))
    signals = sorted((random.uniform(0, 60), name) for name in names)
    before_pivot = draw_node(random, "a", 3, (*LEAVES, "rejected_step"))
    after_pivot = draw_node(random, "b", 2, LEAVES)
    return Program(before_pivot, after_pivot, random.random() < 0.5, signals)


def draw_node(random, name, depth, leaves):
    if depth == 0 or (len(name) > 1 and random.random() < 0.4):
        seconds = random.uniform(*random.choice(DURATIONS_S))
        return Node(random.choice(leaves), name, seconds, random.choice(SIGNALS))

    children = tuple(draw_node(random, f"{name}{number}", depth - 1, leaves) for number in range(random.randint(2, 3)))
    return Node(random.choice(BRANCHES), name, children=children)


class Interpreter:
    """Runs a program once. Each request has the number of outcomes so far, so a replay in another order fails."""

    def __init__(self, backend):
        self._backend = backend
        self._seen = []

    async def run(self, program):
        """Return every outcome, in the order in which the program saw them."""
        async with asyncio.TaskGroup() as group:
            listener = group.create_task(self._reject_on_cancel()) if program.has_listener else None
            await self._evaluate(program.before_pivot)
            if listener is not None:
                listener.cancel()

        await self._backend.pivot(Node("step", "pivot", 1), len(self._seen))
        await self._evaluate(program.after_pivot)
        return self._seen

    async def _reject_on_cancel(self):
        await self._backend.wait_for("cancel", None)
        raise Rejected(", ".join(self._seen[-10:]) or "nothing", reason="CANCELLED")

    async def _evaluate(self, node, *, may_be_cancelled=False):
        match node.kind:
            case "step" | "rejected_step":
                outcome = await self._backend.call(node, len(self._seen), read_only=may_be_cancelled)
            case "sleep":
                outcome = await self._backend.sleep(node.name, node.seconds)
            case "signal":
                outcome = await self._backend.wait_for(node.signal, node.seconds)
            case _:
                outcome = await self._branch(node, may_be_cancelled=may_be_cancelled or node.kind == "race")
        self._seen.append(f"{node.name}={outcome}")

    async def _branch(self, node, *, may_be_cancelled):
        slots = asyncio.Semaphore(len(node.children) - (node.kind == "semaphore"))

        async def evaluate(child):
            async with slots:
                await self._evaluate(child, may_be_cancelled=may_be_cancelled)

        match node.kind:
            case "sequence":
                for child in node.children:
                    await evaluate(child)
            case "gather" | "semaphore":
                await asyncio.gather(*map(evaluate, node.children))
            case "task_group":
                async with asyncio.TaskGroup() as group:
                    for child in node.children:
                        group.create_task(evaluate(child))
            case _:
                tasks = [asyncio.create_task(evaluate(child)) for child in node.children]
                return await first_to_finish(tasks, 1 if node.kind == "race" else len(tasks))
        return None


async def first_to_finish(tasks, count):
    """Return the positions of the first `count` tasks that finish, and cancel the others."""
    positions = []
    pending = tasks
    try:
        while len(positions) < count:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            positions += sorted(map(tasks.index, done))
    finally:
        for task in tasks:
            task.cancel()
    return positions
