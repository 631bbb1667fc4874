"""Draws programs with Hypothesis until enough cases have run, and shrinks the first mismatch."""

import base64
import re
import tempfile
import time
import traceback
import zlib
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from pathlib import Path

import hypothesis
from hypothesis import strategies

from tests.verification.differential.annotations import IMPORTS
from tests.verification.differential.programs import Dice, draw_program
from tests.verification.differential.runner import Verdict, check_program

PROGRAMS_PER_SEED = 150
SHRINK_LIMIT_S = 60


class MismatchError(AssertionError):
    """A program did not behave as plain Python. The message has its source and a replay command."""


@dataclass
class Tally:
    cases: int = 0
    refused: int = 0
    mismatches: int = 0
    needless: Counter = field(default_factory=Counter)
    """The refusals of code that plain Python runs, by their text without names and numbers."""

    def add(self, verdicts):
        self.cases += len(verdicts)
        self.refused += sum(bool(each.refusal) for each in verdicts)
        self.mismatches += sum(bool(each.mismatch) for each in verdicts)
        names = r"[\w.\[\]]*(\d|Alpha|Beta|Gamma|Delta)[\w.\[\]]*"
        self.needless.update(re.sub(names, "_", each.refusal)[:150] for each in verdicts if each.needless)

    def __str__(self):
        return f"differential: cases={self.cases} refused={self.refused} mismatches={self.mismatches}"


@cache
def _below(limit):
    return strategies.sampled_from(range(limit))


@strategies.composite
def _rolls(draw):
    dice = Dice(lambda limit: draw(_below(limit)))
    draw_program(dice)
    return dice.rolls


def _program(rolls):
    remaining = iter(rolls)
    return draw_program(Dice(lambda _limit: next(remaining)))


def _check(program, rolls, tally):
    with tempfile.TemporaryDirectory() as folder:
        try:
            verdicts = check_program(program, Path(folder))
        except Exception:  # noqa: BLE001 - a crash is a mismatch too, and needs the same report
            verdicts = [Verdict(mismatch=traceback.format_exc())]
    tally.add(verdicts)
    if mismatch := verdicts[-1].mismatch:
        token = base64.b32encode(zlib.compress(",".join(map(str, rolls)).encode())).decode()
        source, edited = (program.source(edited=each).removeprefix(IMPORTS).strip() for each in (False, True))
        raise MismatchError(
            f"{source}\n\n# After the edit:\n{edited}\n\n{program.steps}\nbuilt_by: {program.is_built}\n"
            f"mismatch: {mismatch}\n"
            f'replay: make differential ARGS="--replay {token}"'
        )


def replay(token, tally):
    """Run the program that a mismatch printed."""
    rolls = [int(each) for each in zlib.decompress(base64.b32decode(token)).split(b",")]
    _check(_program(rolls), rolls, tally)


def search(tally, *, cases, seed, shrink=True):
    """Run at least `cases` cases, or raise `MismatchError`."""
    seen, found = set(), []

    @hypothesis.settings(
        max_examples=PROGRAMS_PER_SEED,
        database=None,
        deadline=None,
        phases=[hypothesis.Phase.generate, *[hypothesis.Phase.shrink] * shrink],
        suppress_health_check=list(hypothesis.HealthCheck),
        verbosity=hypothesis.Verbosity.quiet,
    )
    @hypothesis.given(_rolls())
    def compare(rolls):
        program = _program(rolls)
        if not found and tally.cases >= cases:
            raise _Enough
        if not found and program.source() in seen:
            return
        if found and time.monotonic() > found[0][0] + SHRINK_LIMIT_S:
            raise _Enough
        seen.add(program.source())
        try:
            _check(program, rolls, Tally() if found else tally)
        except MismatchError as error:
            found.append((time.monotonic(), error))
            raise

    with suppress(_Enough, MismatchError):
        for batch in count():
            hypothesis.seed(f"{seed} {batch}")(compare)()
    if found:
        raise min((error for _, error in found), key=lambda error: len(str(error)))


class _Enough(BaseException):
    """Ends a search. Hypothesis would shrink an `Exception`."""
