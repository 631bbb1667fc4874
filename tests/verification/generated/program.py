"""Runs seeded random sagas on the real engine under random faults, and checks the participants' data.

Every third seed also compares a pair: one saga run whole, and with a run of its steps in a child saga.
The same seeds run saga functions, and so does every seventh. Every fifth seed runs sagas with long steps too, and
functions that undo what their long steps build on. Every fourth seed runs sagas that operators retry.
"""
# ruff: noqa: T201 - this is a command line program

import argparse
import multiprocessing
import os
import zlib
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from itertools import chain

from tests.support.generated.draw import draw_scenario, has_locks
from tests.support.generated.evidence import count_outcomes, untested_features
from tests.support.generated.functions.draw import draw_function_scenario, draw_killed_scenario, draw_rare_scenario
from tests.support.generated.locks import WAITER_COUNTS, count_waiters
from tests.support.generated.long_steps.draw import draw_long_scenario, draw_rework_scenario
from tests.support.generated.retries.oracle import count_journeys
from tests.support.generated.shrink import decode, describe, encode, has_functions, shrink
from tests.verification.generated.functions import simulate_functions
from tests.verification.generated.nesting import compare
from tests.verification.generated.pairs import draw_pair
from tests.verification.generated.retries import draw_retry_scenario, simulate_retries
from tests.verification.generated.rework import simulate_rework
from tests.verification.generated.simulation import simulate

FULL_SEEDS = 300
"""A run that includes the seeds below this number must meet every feature that it counts."""
PAIR_EVERY = 3
FUNCTIONS_EVERY = 3
RARE_EVERY = 7
LONG_EVERY = 5
RETRIES_EVERY = 4
KILLS_EVERY = 30
"""One seed in this many kills its function at every point, which costs several times as much."""
LONG_COUNTS = ("sagas", "committed", "compensated", "unproven", "dead_letters")


def runs_functions(seed):
    return seed % FUNCTIONS_EVERY == 0 or seed % RARE_EVERY == 0


def draw_functions(seed):
    if seed % RARE_EVERY == 0 and seed % FUNCTIONS_EVERY != 0:
        return draw_rare_scenario(seed)
    return draw_function_scenario(seed) if seed % KILLS_EVERY else draw_killed_scenario(seed)


def check(scenario, *, trace=False):
    """Return the scenario's violations, and the counts of its sagas and their outcomes."""
    run = simulate_functions if has_functions(scenario) else simulate
    run = simulate_rework if scenario.has_rework else run
    run = simulate_retries if scenario.trip_count else run
    try:
        report = run(scenario, trace=trace)
    except Exception as error:
        error.add_note(replay_command(scenario))
        raise
    if trace:
        print(describe(scenario), report.trace, sep="\n")
    if has_functions(scenario):
        return report.violations, report.counts
    if scenario.trip_count:
        return report.violations, count_journeys(report.evidences)
    waiters = count_waiters(scenario, report.evidences)
    return report.violations, {"sagas": len(report.evidences), **count_outcomes(report.evidences), **waiters}


def check_seed(draw, seed):
    return check(draw(seed))


def replay_command(scenario):
    return f'replay: make generated ARGS="--replay {encode(scenario)}"'


def print_shrunk(scenario, rule):
    def breaks_rule(candidate):
        return [each for each in check(candidate)[0] if each.rule == rule]

    small = shrink(scenario, breaks_rule)
    print(f"seed {scenario.seed} shrinks to:", describe(small), *breaks_rule(small)[:1], sep="\n")
    print(replay_command(small), flush=True)


def in_workers(function, seeds, workers):
    """Yield each seed with its result."""
    workers = min(workers, len(seeds) // 20)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(workers, context) if workers > 1 else nullcontext() as pool:
        yield from zip(seeds, pool.map(function, seeds, chunksize=8) if pool else map(function, seeds), strict=True)


def run_seeds(draw, seeds, options):
    """Yield the result of each seed. Print each failure, and shrink the first of each rule."""
    shrunk = set()
    for seed, (violations, counts) in in_workers(partial(check_seed, draw), seeds, options.workers):
        yield violations, counts
        if not violations:
            continue
        print(f"seed {seed}:", *violations[:3], sep="\n  ", flush=True)
        if violations[0].rule not in shrunk and len(shrunk) < options.shrink:
            shrunk.add(violations[0].rule)
            print_shrunk(draw(seed), violations[0].rule)
        else:
            print(f'  replay: make generated SEEDS=1 ARGS="--first {seed}"')


def check_pair(seed, *, trace=False):
    """Return the differences of a seed's pair."""
    pair = draw_pair(seed // PAIR_EVERY)
    try:
        comparison = compare(pair, trace=trace)
    except Exception as error:
        error.add_note(pair_command(seed))
        raise
    if trace:
        print(describe(pair), comparison.trace, sep="\n")
    return comparison.differences


def pair_command(seed):
    return f'replay: make generated ARGS="--replay-pair {seed}"'


def report_pairs(results):
    """Print each pair that differs and the totals. Return the number of those pairs."""
    pairs = different = 0
    for seed, differences in results:
        pairs += 1
        different += bool(differences)
        if differences:
            print(f"pair of seed {seed}:", *differences, pair_command(seed), sep="\n  ", flush=True)
    print(f"nesting: pairs={pairs} differences={different}")
    return different


def add_up(results):
    """Return the totals of the counts, and the number of violations of each rule."""
    totals = Counter()
    rules = Counter()
    for violations, counts in results:
        totals.update(counts)
        rules.update(violation.rule for violation in violations)
    return totals, rules


def report_verdict(saga_count, rules):
    """Print the last line, and return the exit code."""
    unfinished = rules["unfinished"]
    print(f"generated: sagas={saga_count} violations={rules.total() - unfinished} unfinished={unfinished}")
    return int(bool(rules))


def report_functions(seeds, options):
    """Run saga functions and print their counts. Return those, and the violations of each rule."""
    seeds = [seed for seed in seeds if options.only_functions or runs_functions(seed)]
    totals, rules = add_up(run_seeds(draw_functions, seeds, options))
    print_counts("functions", totals)
    return totals, rules


def report_long_steps(seeds, options):
    """Run sagas with long steps and print their counts. Return those, and the violations of each rule."""
    seeds = [seed for seed in seeds if options.only_long_steps or seed % LONG_EVERY == 0]
    results = (run_seeds(draw, seeds, options) for draw in (draw_long_scenario, draw_rework_scenario))
    totals, rules = add_up(chain.from_iterable(results))
    counts = {name: totals[name] for name in LONG_COUNTS}
    print_counts("long steps", counts)
    return counts, rules


def report_retries(seeds, options):
    """Run sagas that operators retry and print their counts. Return those, and the violations of each rule."""
    seeds = [seed for seed in seeds if options.only_retries or seed % RETRIES_EVERY == 0]
    totals, rules = add_up(run_seeds(draw_retry_scenario, seeds, options))
    print_counts("retries", totals)
    return totals, rules


def print_counts(title, counts):
    print(f"{title}:", *(f"{name}={count}" for name, count in counts.items()))


def report_untested(lines, options):
    """In a full run, print each feature that never occurred. Return their number."""
    is_full = options.first == 0 and options.seeds >= FULL_SEEDS and not options.only_locks
    messages = untested_features(lines) if is_full else []
    for message in messages:
        print(f"untested: {message}")
    return len(messages)


def parse_options(arguments):
    parser = argparse.ArgumentParser(prog="make generated", description=__doc__)
    parser.add_argument("--seeds", type=int, default=FULL_SEEDS, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--workers", type=int, default=min(os.cpu_count() or 1, 8), help="the number of processes")
    parser.add_argument("--shrink", type=int, default=3, metavar="N", help="shrink at most N failures")
    parser.add_argument("--replay", metavar="SCENARIO", help="run a printed scenario, and show every call and write")
    parser.add_argument("--only-pairs", action="store_true", help="run only the comparison with child sagas")
    parser.add_argument("--only-locks", action="store_true", help="run only the declared sagas with locks")
    parser.add_argument("--only-functions", action="store_true", help="run only saga functions, in every seed")
    parser.add_argument("--only-long-steps", action="store_true", help="run only sagas with long steps, in every seed")
    parser.add_argument("--only-retries", action="store_true", help="run only sagas that are retried, in every seed")
    parser.add_argument("--replay-pair", type=int, metavar="SEED", help="run one pair, and show every call and write")
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    if options.replay is not None:
        try:
            options.replay = decode(options.replay)
        except (ValueError, TypeError, zlib.error) as error:
            parser.error(f"--replay needs the whole word that a failure printed: {error}")
    return options


def main(arguments=None) -> int:
    options = parse_options(arguments)
    if options.replay_pair is not None:
        return report_pairs([(options.replay_pair, check_pair(options.replay_pair, trace=True))])
    if options.replay is not None:
        violations, counts = check(options.replay, trace=True)
        print(*violations, sep="\n")
        return report_verdict(counts["sagas"], Counter(violation.rule for violation in violations))

    seeds = other_seeds = range(options.first, options.first + options.seeds)
    if options.only_locks:
        seeds = list(filter(has_locks, seeds))
        other_seeds = []
    pairs = in_workers(check_pair, [seed for seed in other_seeds if seed % PAIR_EVERY == 0], options.workers)
    if options.only_pairs:
        return int(bool(report_pairs(pairs)))
    for is_chosen, report in (
        (options.only_functions, report_functions),
        (options.only_long_steps, report_long_steps),
        (options.only_retries, report_retries),
    ):
        if is_chosen:
            counts, rules = report(other_seeds, options)
            return report_verdict(counts["sagas"], rules)

    totals, rules = add_up(run_seeds(draw_scenario, seeds, options))
    saga_count = totals.pop("sagas", 0)
    waiters = {name: totals.pop(name, 0) for name in WAITER_COUNTS}
    print_counts("lock waiters", waiters)
    print_counts("outcomes", totals)

    functions, function_rules = report_functions(other_seeds, options)
    long_steps, long_rules = report_long_steps(other_seeds, options)
    retries, retry_rules = report_retries(other_seeds, options)
    saga_count += functions["sagas"] + long_steps["sagas"] + retries["sagas"]
    rules += function_rules + long_rules + retry_rules

    lines = {"lock waiters": waiters, "outcomes": totals, "functions": functions, "long steps": long_steps}
    lines["retries"] = retries
    untested = report_untested(lines, options)
    different = report_pairs(pairs)
    return report_verdict(saga_count, rules) or int(bool(different or untested))
