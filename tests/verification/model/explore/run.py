"""Explore every scenario in parallel, then take random walks through mixed sagas (`make explore`)."""

import argparse
import multiprocessing
import os
import resource
import sys
import time
from functools import partial
from random import Random

from tests.verification.model.explore.client_driven import CLIENT_SCENARIOS, ClientScenario, explore_client
from tests.verification.model.explore.deliveries import DELIVERY_SCENARIOS, DeliveryScenario, explore_deliveries
from tests.verification.model.explore.explorer import Findings, explore
from tests.verification.model.explore.functions.scenarios import FUNCTION_SCENARIOS, FunctionScenario
from tests.verification.model.explore.functions.search import explore_function
from tests.verification.model.explore.long_steps.scenarios import LONG_SCENARIOS, LongScenario
from tests.verification.model.explore.long_steps.search import explore_long
from tests.verification.model.explore.overlaps import OVERLAP_SCENARIOS, OverlapScenario, explore_overlaps
from tests.verification.model.explore.parent_scenarios import PARENT_SCENARIOS
from tests.verification.model.explore.parents import ParentScenario, explore_parent
from tests.verification.model.explore.repairs.scenarios import REPAIR_SCENARIOS, RepairScenario
from tests.verification.model.explore.repairs.search import explore_repairs
from tests.verification.model.explore.restored_clients import RESTORED_SCENARIOS, RestoredScenario, explore_restored
from tests.verification.model.explore.scenarios import EVERYTHING, SAMPLE
from tests.verification.model.explore.shapes import Scenario
from tests.verification.model.explore.walks import random_walks

MIB = 1024
SAMPLE_SIZE = 4
WALKS = 60
"""Random walks per mixed saga."""

SCENARIOS = (
    *PARENT_SCENARIOS,
    *DELIVERY_SCENARIOS,
    *EVERYTHING,
    *LONG_SCENARIOS,
    *OVERLAP_SCENARIOS,
    *CLIENT_SCENARIOS,
    *RESTORED_SCENARIOS,
    *FUNCTION_SCENARIOS,
    *REPAIR_SCENARIOS,
)
Search = Scenario | ClientScenario | DeliveryScenario | FunctionScenario | OverlapScenario | int
"""A scenario, or the seed of a mixed saga."""


def main() -> int:
    """Return 0 if no promise was violated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="worker count (default: cores)")
    parser.add_argument("--only", default="", help="only scenarios whose description contains this text")
    parser.add_argument("--most-states", dest="max_states", type=int, default=4_000_000, help="limit per scenario")
    parser.add_argument("--mixed", type=int, default=100, help="how many mixed sagas (default: 100; none with --only)")
    parser.add_argument("--sample", type=int, metavar="SEED", help="only a few small scenarios and one mixed saga")
    arguments = parser.parse_args()
    explored = partial(_explored, max_states=arguments.max_states)
    chosen: list[Search] = [scenario for scenario in SCENARIOS if arguments.only in str(scenario)]
    chosen += [] if arguments.only else range(arguments.mixed)
    if arguments.sample is not None:
        chosen = [*Random(arguments.sample).sample(SAMPLE, SAMPLE_SIZE), arguments.sample]

    states = violations = 0
    begin = time.monotonic()
    with multiprocessing.get_context("spawn").Pool(arguments.processes, maxtasksperchild=8) as pool:
        for done, (scenario, findings, peak_mib) in enumerate(pool.imap_unordered(explored, chosen), start=1):
            states += findings.states
            violations += len(findings.broken)
            took = time.monotonic() - begin
            print_line(
                f"{done}/{len(chosen)} {took:.0f}s {scenario}: states={findings.states} sagas={findings.sagas}"
                f" decisions={findings.decisions} peak_mib={peak_mib}"
            )
            for trace in findings.broken:
                print_line(f"VIOLATION in {scenario}\n{trace}\n")
    print_line(f"explore: states={states} violations={violations}")
    return 1 if violations or not chosen else 0


def print_line(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def _explored(chosen: Search, *, max_states: int) -> tuple[str, Findings, int]:
    """Run a scenario or a seed's walks. Return its description, the findings and the peak memory in MiB."""
    if isinstance(chosen, int):
        scenario, findings = random_walks(chosen, walks=WALKS)
        description = f"mixed {chosen}: {scenario}"
    elif isinstance(chosen, ParentScenario):
        findings = explore_parent(chosen)
        description = str(chosen)
    elif isinstance(chosen, LongScenario):
        findings = explore_long(chosen, max_states=max_states)
        description = str(chosen)
    elif isinstance(chosen, RepairScenario):
        findings = explore_repairs(chosen, max_states=max_states)
        description = str(chosen)
    elif isinstance(chosen, DeliveryScenario):
        findings = explore_deliveries(chosen)
        description = str(chosen)
    elif isinstance(chosen, FunctionScenario):
        findings = explore_function(chosen)
        description = str(chosen)
    elif isinstance(chosen, OverlapScenario):
        findings = explore_overlaps(chosen)
        description = str(chosen)
    elif isinstance(chosen, RestoredScenario):
        findings = explore_restored(chosen)
        description = str(chosen)
    elif isinstance(chosen, ClientScenario):
        findings = explore_client(chosen)
        description = str(chosen)
    else:
        findings = explore(chosen, max_states=max_states)
        description = str(chosen)
    return description, findings, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // MIB
