"""Checks the word counts of the reading paths in docs/index.md."""

import re

import pytest

from tests.support.docs.pages import DOCS

LINK = re.compile(r"\]\(([^)#]+)#?([^)]*)\)")
MAXIMUM_PATH_WORDS = 12_000
TOLERANCE_WORDS = 100  # The index rounds its counts to hundreds.


def section(page, anchor):
    """Return a second-level section with its subsections, or the whole page if the anchor is empty."""
    text = (DOCS / page).read_text("utf-8")
    sections = {"": text}
    for part in re.split(r"^(?=## )", text, flags=re.MULTILINE):
        heading = re.sub(r"[^\w -]", "", part.splitlines()[0]).strip()
        sections[heading.lower().replace(" ", "-")] = part
    return sections[anchor]


def count_words(links, stop_link=""):
    text = "".join(section(page, anchor) for page, anchor in LINK.findall(links))
    if stop := LINK.search(stop_link):
        text = text[: text.index(section(*stop.groups()))]
    return len(text.split())


def read_table():
    lines = re.findall(r"^\|( .*)\|$", section("index.md", "what-to-read-first"), re.MULTILINE)
    header, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    return [dict(zip(header, row, strict=True)) for row in rows]


def number(text):
    return int(text.replace(",", ""))


@pytest.mark.parametrize("team", ["gRPC", "Django", "FastAPI"])
def test_path_is_short_and_has_the_stated_length(team):
    *rows, total = (row for row in read_table() if row[team])
    stated = {row["Read"]: number(row[team]) for row in rows}
    counted = {row["Read"]: count_words(row["Read"], row["Stop at"]) for row in rows}

    assert counted == pytest.approx(stated, abs=TOLERANCE_WORDS)
    assert number(total[team]) == sum(stated.values())
    assert sum(counted.values()) <= MAXIMUM_PATH_WORDS


def test_reading_before_production_has_the_stated_length():
    ((links, stated),) = re.findall(r"Before production(.*) ([\d,]+) words", section("index.md", "what-to-read-first"))

    assert count_words(links) == pytest.approx(number(stated), abs=TOLERANCE_WORDS)
