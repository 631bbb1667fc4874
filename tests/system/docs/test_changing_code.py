"""Follows the guide to changing code: patches a function and renames a step while their sagas wait."""

import re

import pytest

from tests.support.docs.pages import BLOCK, DOCS, apply_diff, matches


@pytest.mark.timeout(300)
def test_check_finds_each_breaking_edit_and_older_sagas_finish(terminal):
    for name, language, text in BLOCK.findall((DOCS / "guides" / "changing-code.md").read_text("utf-8")):
        if name and language == "diff":
            apply_diff(terminal.folder / name, text)
        elif name:
            terminal.write(name, text)
        elif language == "console":
            for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, shown = part.split("\n", 1)
                has_finding = command.startswith("amends check") and "No unfinished saga" not in shown
                printed = terminal.run(command, status=int(has_finding))
                assert matches(shown, printed), f"$ {command}\n{printed}"

    assert terminal.run("python app.py start sale-3") == "screened 80\ncharged 80\n"  # The last diffs edit a class.
