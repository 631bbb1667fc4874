"""`make agent-trees`: runs seeded ADK agent trees, and checks that each saga's outcome is true."""

import argparse
import gc
import sys
from collections import Counter

from tests.sdk.adk.world import replay_command, run_seed

TOTALS = ("committed", "compensated", "answers", "kills", "races", "retries", "violations")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1_000, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="replay one seed, and print its tree and events")
    options = parser.parse_args()
    totals = Counter()
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    gc.freeze()  # Otherwise each full collection scans all the imported modules.
    for seed in seeds:
        world = run_seed(seed)
        totals.update(world.counts, violations=bool(world.problems))
        if options.seed is not None:
            sys.stdout.write(f"{world.report()}\n")
        elif world.problems:
            sys.stdout.write(f"{world.problems[0][:200]}\n  replay: {replay_command(seed)}\n")
    sys.stdout.write(f"agent_trees: trees={len(seeds)} {' '.join(f'{name}={totals[name]}' for name in TOTALS)}\n")
    return int(bool(totals["violations"]))


if __name__ == "__main__":
    sys.exit(main())
