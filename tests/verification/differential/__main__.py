"""`make differential`: compares generated classes, signatures and sagas with plain Python."""

import argparse
import logging
import sys

import structlog

from tests.verification.differential.search import MismatchError, Tally, replay, search


def main():
    parser = argparse.ArgumentParser(prog="make differential", description=__doc__)
    parser.add_argument("--cases", type=int, default=5000, help="cases of declared sagas (default: 5000)")
    parser.add_argument("--signatures", type=int, default=1000, help="cases of saga functions (default: 1000)")
    parser.add_argument("--statuses", type=int, default=1000, help="cases of typed statuses (default: 1000)")
    parser.add_argument("--seed", type=int, default=0, help="selects the programs (default: 0)")
    parser.add_argument("--replay", metavar="TOKEN", help="run the program that a mismatch printed")
    parser.add_argument("--no-shrink", action="store_true", help="print the first mismatch as it was drawn")
    parser.add_argument("--refusals", action="store_true", help="count the refusals of code that plain Python runs")
    options = parser.parse_args()
    tally = Tally()
    logging.disable()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    lines = []
    try:
        if options.replay:
            replay(options.replay, tally)
        else:
            counts = {"declared": options.cases, "signatures": options.signatures, "statuses": options.statuses}
            for form, cases in counts.items():
                search(tally, cases=tally.cases + cases, seed=options.seed, shrink=not options.no_shrink, form=form)
    except MismatchError as error:
        lines.append(str(error))
    lines += [f"{times:5} {text!r}" for text, times in tally.needless.most_common() if options.refusals]
    sys.stdout.write("\n".join([*lines, f"{tally}\n"]))
    return int(bool(tally.mismatches) or (not options.replay and tally.refused * 2 >= tally.cases))


if __name__ == "__main__":
    sys.exit(main())
