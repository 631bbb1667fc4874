"""`make trace-demo`: prints the traces of a committed order, a compensated order and one that survives a crash.

The received spans are checked against the attempts in the ledger.
"""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rich.tree import Tree

from amends import SagaClient
from amends.cli.render import show
from amends.v1 import saga_pb2
from shop.demo.otlp import SpanCollector, serve
from shop.demo.play import play
from shop.demo.stage import fresh_stage
from shop.demo.stories import HOLDS, STORIES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import Console

    from amends.v1.saga_pb2 import Saga
    from shop.demo.otlp import Span

ORDERS = (STORIES[0], STORIES[1], STORIES[3])
ARRIVAL_BOUND_S = 20.0
CLIENT_KIND = 3
DIRECTIONS = {
    saga_pb2.DIRECTION_ACTION: "action",
    saga_pb2.DIRECTION_COMPENSATION: "compensation",
    saga_pb2.DIRECTION_LOOKUP: "lookup",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """The received, missing and parentless spans of one saga."""

    saga_id: str
    spans: Sequence[Span]
    missing: Sequence[str]
    orphans: Sequence[Span]

    @property
    def trace_ids(self) -> set[str]:
        """The distinct trace IDs. A saga must have exactly one."""
        return {span.trace_id for span in self.spans}


def trace_of(saga: Saga, sink: SpanCollector) -> Trace:
    """Compare a saga's received spans with its ledger rows."""
    about = [span for span in sink.spans if span.attributes.get("amends.saga.id") == saga.saga_id]
    known = {span.span_id for span in about}
    wanted = {
        f"{intent.step}/{DIRECTIONS[intent.direction]}#{attempt.number}"
        for intent in saga.intents
        for attempt in intent.attempts
    }
    roots = [span for span in about if span.name.startswith("saga ")]
    seen = {_attempt(span) for span in about if span.kind == CLIENT_KIND}
    missing = sorted(wanted - seen) + ([] if roots else ["the saga itself"])
    orphans = [span for span in about if span.parent_id not in known and span not in roots]
    return Trace(saga_id=saga.saga_id, spans=about, missing=missing, orphans=orphans)


def _attempt(span: Span) -> str:
    return f"{span['amends.step']}/{span['amends.direction']}#{span['amends.attempt']}"


async def arrived(saga: Saga, sink: SpanCollector) -> Trace:
    """Wait until a saga's trace is complete or the timeout expires."""
    end_s = asyncio.get_running_loop().time() + ARRIVAL_BOUND_S
    while True:
        trace = trace_of(saga, sink)
        whole = not trace.missing and not trace.orphans
        if whole or asyncio.get_running_loop().time() > end_s:
            return trace
        await asyncio.sleep(0.05)


def _as_tree(trace: Trace) -> Tree:
    tree = Tree(f"[bold]trace {' '.join(sorted(trace.trace_ids))}[/] of {trace.saga_id}")
    _add_children(tree, [span for span in trace.spans if span.name.startswith("saga ")], trace.spans)
    return tree


def _add_children(branch: Tree, spans: Sequence[Span], all_spans: Sequence[Span]) -> None:
    for span in sorted(spans, key=lambda each: each.start_ns):
        child = branch.add(_line(span))
        _add_children(child, [each for each in all_spans if each.parent_id == span.span_id], all_spans)


def _line(span: Span) -> str:
    took_ms = (span.end_ns - span.start_ns) / 1e6
    what = [f"[cyan]{span.service}[/]", f"[{'red' if span.is_error else 'green'}]{span.name}[/]"]
    if "amends.attempt" in span.attributes:
        what.append(_attempt(span))
    what += [str(span.attributes[key]) for key in ("amends.outcome", "amends.saga.state") if key in span.attributes]
    if "amends.node" in span.attributes:
        what.append(f"[dim]by {span['amends.node']}[/]")
    return f"{'  '.join(what)}  {took_ms:.1f} ms"


async def _run(console: Console) -> int:
    async with serve(SpanCollector()) as sink:
        os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://{sink.address}"
        os.environ["OTEL_METRICS_EXPORTER"] = "none"
        async with fresh_stage() as stage:
            with console.status("starting the coordinator and five services"):
                await stage.start(HOLDS)
            async with SagaClient(stage.address) as client:
                sagas = [await play(stage, client, story, console) for story in ORDERS]
            with console.status("waiting for the spans"):
                traces = [await arrived(saga, sink) for saga in sagas]
    for trace in traces:
        console.print()
        console.print(_as_tree(trace))
        for name in trace.missing:
            console.print(f"[bold red]missing:[/] {name}")
        for span in trace.orphans:
            console.print(f"[bold red]orphan:[/] {_line(span)}")
    return _summary(sagas, traces)


def _summary(sagas: Sequence[Saga], traces: Sequence[Trace]) -> int:
    missing, orphans = sum(len(each.missing) for each in traces), sum(len(each.orphans) for each in traces)
    count = len({trace_id for each in traces for trace_id in each.trace_ids})
    line = f"trace_demo: sagas={len(sagas)} traces={count} spans_missing={missing} orphan_spans={orphans}"
    print(line, flush=True)
    return 0 if count == len(sagas) and not missing and not orphans else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(_run(show.console())))
