"""Follows the guide to changing code: renames a step while a saga waits, and checks each edit against the ledger."""

import re

import pytest

from tests.support.docs.pages import BLOCK, DOCS, apply_diff, matches


@pytest.mark.timeout(300)
def test_check_finds_the_rename_and_an_alias_undoes_the_older_saga(terminal):
    for name, language, text in BLOCK.findall((DOCS / "guides" / "changing-code.md").read_text("utf-8")):
        if language == "diff":
            apply_diff(terminal.folder / name, text)
        elif name:
            terminal.write(name, text)
        elif language == "console":
            for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, shown = part.split("\n", 1)
                printed = terminal.run(command, status=int("lacks the method" in shown))
                assert matches(shown, printed), f"$ {command}\n{printed}"
    assert terminal.run("python app.py start sale-2") == "charged 80\n"  # The page ends by removing a field.
