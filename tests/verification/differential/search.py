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

from tests.verification.differential.function_runner import check_functions
from tests.verification.differential.programs import Dice, draw_program
from tests.verification.differential.runner import Verdict, check_program
from tests.verification.differential.signatures import draw_functions
from tests.verification.differential.statuses import check_statuses, draw_statuses

FORMS = {
    "declared": (draw_program, check_program),
    "signatures": (draw_functions, check_functions),
    "statuses": (draw_statuses, check_statuses),
}
"""How each form of program is drawn and checked."""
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
def _rolls(draw, form):
    dice = Dice(lambda limit: draw(_below(limit)))
    draw_form, _ = FORMS[form]
    draw_form(dice)
    return dice.rolls


def _program(form, rolls):
    remaining = iter(rolls)
    draw_form, _ = FORMS[form]
    return draw_form(Dice(lambda _limit: next(remaining)))


def _check(form, program, rolls, tally):
    _, check = FORMS[form]
    with tempfile.TemporaryDirectory() as folder:
        try:
            verdicts = check(program, Path(folder))
        except Exception:  # noqa: BLE001 - a crash is a mismatch too, and needs the same report
            verdicts = [Verdict(mismatch=traceback.format_exc())]
    tally.add(verdicts)
    if mismatch := verdicts[-1].mismatch:
        token = base64.b32encode(zlib.compress(",".join(map(str, rolls)).encode())).decode()
        command = f'make differential ARGS="--replay {form}:{token}"'
        raise MismatchError(f"{program}\nmismatch: {mismatch}\nreplay: {command}")


def replay(token, tally):
    """Run the program that a mismatch printed."""
    form, _, encoded = token.partition(":")
    rolls = [int(each) for each in zlib.decompress(base64.b32decode(encoded)).split(b",")]
    _check(form, _program(form, rolls), rolls, tally)


def search(tally, *, cases, seed, shrink=True, form="declared"):
    """Run until the tally has at least `cases` cases, or raise `MismatchError`."""
    seen = set()
    found = []

    @hypothesis.settings(
        max_examples=PROGRAMS_PER_SEED,
        database=None,
        deadline=None,
        phases=[hypothesis.Phase.generate, *[hypothesis.Phase.shrink] * shrink],
        suppress_health_check=list(hypothesis.HealthCheck),
        verbosity=hypothesis.Verbosity.quiet,
    )
    @hypothesis.given(_rolls(form))
    def compare(rolls):
        program = _program(form, rolls)
        if not found and tally.cases >= cases:
            raise _Enough
        if not found and program.source() in seen:
            return
        if found and time.monotonic() > found[0][0] + SHRINK_LIMIT_S:
            raise _Enough
        seen.add(program.source())
        try:
            _check(form, program, rolls, Tally() if found else tally)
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
