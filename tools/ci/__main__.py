"""Without arguments, runs the stages that always run, one turn of everything else, and the latest changes' suites."""

import argparse
import re
import sys

from tools.ci import changes, plans, runner
from tools.ci.jobs import BUDGET, SETTINGS, Job, estimate_s, programs_of, stage_job


def main() -> int:
    """Print the plan, run it, and return the exit status."""
    options = _parser().parse_args()
    turn = options.turn or _turn_of_commit()

    wanted = list[Job]()
    if options.stages:
        jobs = [stage_job(name) for name in options.stages]
        selection = " ".join(options.stages)
    elif options.all:
        jobs = plans.everything()
        selection = "--all"
    elif options.part:
        part: tuple[int, int] = options.part
        number, count = part
        jobs = plans.parts(count)[number - 1]
        selection = f"--part {number}/{count}"
    else:
        wanted = changes.ranked_jobs(changes.changed_paths())
        jobs = plans.default_run(turn, wanted)
        selection = ""

    print(f"ci: runs {_summary(jobs)}")
    print(f"ci: needs {', '.join(sorted(programs_of(jobs))) or 'no large program'}")
    if options.plan:
        print(runner.selection_of(jobs), end="")
    has_passed = options.plan or runner.run(jobs, turn)

    _print_left_out(jobs, wanted)
    print(f"ci: to repeat this run at this commit: .ci/run --turn {turn} {selection}".rstrip())
    return 0 if has_passed else 1


def _turn_of_commit() -> int:
    """Each commit takes the turn after its parent's."""
    commit_count = len(changes.git("rev-list", "HEAD"))
    return commit_count % BUDGET["turns"] + 1


def _print_left_out(jobs: list[Job], wanted: list[Job]) -> None:
    chosen = set(jobs)
    if left_out := [job for job in plans.everything() if job not in chosen]:
        print(f"ci: left out {_summary(left_out)}; .ci/run --all runs everything")

    if missed := [job for job in wanted if job not in chosen and job.tier != "exhaustive"]:
        folders = sorted({job.name.rpartition("/")[0] for job in missed if job.tier})
        print(f"ci: of the latest changes' suites, left out {_summary(missed)}")
        print(f"ci: those modules are in {', '.join(folders) or 'no folder'}; make test ARGS=FOLDER runs one")


def _summary(jobs: list[Job]) -> str:
    stages = ", ".join(job.name for job in jobs if not job.tier)
    modules = {job.name for job in jobs if job.tier and job.has_tests}
    return f"{stages or 'no stage'} and {len(modules)} test modules, about {estimate_s(jobs) / 60:.0f} minutes"


def _part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([1-9]\d?)/([1-9]\d?)", text)
    if match is None or int(match[1]) > int(match[2]):
        raise argparse.ArgumentTypeError(f"expected a part such as 3/{BUDGET['parts']}, got {text!r}")
    return int(match[1]), int(match[2])


def _parser() -> argparse.ArgumentParser:
    stages = SETTINGS["stages"]
    listing = "".join(f"\n  {name:12} {stage['when']:8} {stage['about']}" for name, stage in stages.items())
    parser = argparse.ArgumentParser(
        prog=".ci/run",
        description=__doc__,
        epilog=f"stages:{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    what = parser.add_mutually_exclusive_group()
    what.add_argument("stages", nargs="*", choices=list(stages), metavar="STAGE", help="run only these stages")
    what.add_argument("--part", type=_part, metavar=f"N/{BUDGET['parts']}", help="run one part of everything")
    what.add_argument("--all", action="store_true", help="run all parts")

    turns = range(1, BUDGET["turns"] + 1)
    parser.add_argument("--turn", type=int, choices=turns, metavar="N", help="take this turn, and not the commit's")
    parser.add_argument("--plan", action="store_true", help="list what would run, and run nothing")
    return parser


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("ci: interrupted")
