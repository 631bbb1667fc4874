"""The entry point of `make redeploy`."""

# ruff: noqa: T201 - a program, whose result is its output
import argparse
import asyncio
import shutil
import sys
import tempfile
from collections import Counter
from fnmatch import fnmatch
from itertools import product, starmap
from pathlib import Path

from tests.support.postgres import NOT_TESTED, LedgerDatabases, PostgresServer, find_package
from tests.verification.redeploy.deployment import MODES, WAYS, Case, deploy
from tests.verification.redeploy.edits import EDITS
from tests.verification.redeploy.oracle import harm, judge

COUNTS = ("wrong", "unannounced", "false_alarms")
CASE_BOUND_S = 300


async def run_case(case, databases, slots):
    """Print a case's failures and return its counts. A failed case keeps its folder."""
    async with slots:
        folder = Path(tempfile.mkdtemp(prefix="redeploy-", dir="/tmp"))  # A socket's path must be short.
        try:
            sagas, report = await asyncio.wait_for(deploy(case, folder, databases), CASE_BOUND_S)
        except (AssertionError, OSError) as error:
            sagas = {}
            found = {"wrong": [f"the deployment failed with {type(error).__name__}: {error}"]}
        else:
            found = judge(sagas, EDITS[case.edit], is_revert=case.way == "revert", report=report)
    for count, texts in found.items():
        print(f"{case}: {count} (see {folder})", *dict.fromkeys(texts), sep="\n  ", flush=True)
    if not found:
        shutil.rmtree(folder)
    return Counter(list(found), sagas=len(sagas), harmed=sum(bool(harm(each)) for each in sagas.values()))


async def run_all(cases, databases, parallel):
    slots = asyncio.Semaphore(parallel)
    return sum(await asyncio.gather(*(run_case(case, databases, slots) for case in cases)), Counter())


def main():
    parser = argparse.ArgumentParser(prog="make redeploy", epilog=f"Edits: {', '.join(EDITS)}")
    parser.add_argument("patterns", nargs="*", default=["*"], help="EDIT or EDIT.WAY.MODE, with shell wildcards")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="run every Nth case")
    parser.add_argument("--parallel", type=int, default=10, metavar="N", help="run N cases at once")
    options = parser.parse_args()
    if min(options.every, options.parallel) < 1:
        parser.error("N must be at least 1")
    known = list(starmap(Case, product(EDITS, WAYS, MODES)))
    chosen = set()
    for pattern in options.patterns:
        matches = [case for case in known if fnmatch(case.edit, pattern) or fnmatch(str(case), pattern)]
        chosen.update(matches or parser.error(f"no case matches {pattern}"))
    cases = [case for case in known if case in chosen][:: options.every]
    server = PostgresServer(find_package() or sys.exit(NOT_TESTED))
    try:
        total = asyncio.run(run_all(cases, LedgerDatabases(server), options.parallel))
    finally:
        server.stop()
    print(f"deployments={len(cases)} sagas={total['sagas']} harmed={total['harmed']}")
    print(f"redeploy: edits={len({case.edit for case in cases})}", *(f"{name}={total[name]}" for name in COUNTS))
    return int(any(total[name] for name in COUNTS))


if __name__ == "__main__":
    sys.exit(main())
