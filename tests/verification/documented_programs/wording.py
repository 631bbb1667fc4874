"""Separates a command's results from the wording that amends may change. The release's tests import a copy of this."""

import re
from collections import Counter

CLI_COMMAND = re.compile(r"(\w+=\S+ )*(amends|python -m amends\.\w+|(python -m )?pytest)\s")
"""The commands whose text amends writes. Its pytest plugin writes a part of pytest's."""

CATALOGUE_WARNING = r"^.* \[[a-z0-9]+(-[a-z0-9]+)+\]$\n?"
PYTHON_WARNING = r"^\S+:\d+: \w*Warning: .*\n(  \S.*\n)?"
WARNING = re.compile(f"{PYTHON_WARNING}|{CATALOGUE_WARNING}", re.MULTILINE)

RESULT = re.compile(r"\b[A-Z][A-Z_]{3,}\b")
"""A state or a reason, such as COMPENSATED or SOLD_OUT."""


class CliText(str):
    """Output that the CLI writes for people."""

    __slots__ = ()


def without_warnings(text):
    return WARNING.sub("", text)


def output_of(command, text):
    """Return what a command has printed, without its warnings. JSON is a program's input, so it is no `CliText`."""
    is_for_people = CLI_COMMAND.match(command) and "--json" not in command
    return CliText(without_warnings(text)) if is_for_people else without_warnings(text)


def has_results(shown, printed):
    """Whether the CLI has printed each state and reason that a page shows. A table's heading has none."""
    rows = [line for line in shown.splitlines() if not line.isupper()]
    return Counter(RESULT.findall("\n".join(rows))) <= Counter(RESULT.findall(printed))
